"""Builds, on Linux, the Windows package that installs ComputeMesh and joins this mesh: ``msiexec /i FILE TOKEN=…``.

It does there what the install script does elsewhere: Python's launcher runs the installation out of the wheel, and
`mesh join --install-service` makes the task at logon. Properties and tables are Windows Installer's; `wixl` (Debian has it
under that name) writes them from a source in the language of WiX 3.
"""

from __future__ import annotations

import subprocess
import tempfile
import uuid
from pathlib import Path
from xml.sax.saxutils import quoteattr

from computemesh.driver.deploy.installer import Wheel
from computemesh.exceptions import ConfigurationError

FAMILY = uuid.UUID("6d1c2ab1-3b63-4d2e-9f0b-7f6a1f4f1c11")
"""Of all packages of ComputeMesh. None replaces another: `mesh upgrade` does that."""

INSTALL = """@echo off
setlocal
set PYTHONPATH=%~dp0{wheel}
py -{python} -P -m computemesh.node_agent.deploy.install "%PYTHONPATH%" > "%TEMP%\\computemesh-command" || exit /b 1
set PYTHONPATH=
set /p mesh=<"%TEMP%\\computemesh-command"
del "%TEMP%\\computemesh-command"
call "%mesh%" join {driver} --ca {ca} --token %1 --install-service
"""

SOURCE = """<?xml version="1.0" encoding="utf-8"?>
<Wix xmlns="http://schemas.microsoft.com/wix/2006/wi">
  <Product Id="*" UpgradeCode="{family}" Name="ComputeMesh" Version={version}
    Manufacturer="ComputeMesh" Language="1033">
    <Package InstallerVersion="500" Compressed="yes" InstallScope="perUser"/>
    <Media Id="1" Cabinet="files.cab" EmbedCab="yes"/>
    <Property Id="MsiHiddenProperties" Value="TOKEN"/>
    <Directory Id="TARGETDIR" Name="SourceDir">
      <Directory Id="LocalAppDataFolder">
        <Directory Id="INSTALLDIR" Name={folder}>
          <Component Id="Files" Guid="{component}">
            <File Id="Wheel" Source={wheel} Name={wheel} KeyPath="yes"/>
            <File Id="Script" Source="install.cmd" Name="install.cmd"/>
          </Component>
        </Directory>
      </Directory>
    </Directory>
    <Feature Id="All" Level="1"><ComponentRef Id="Files"/></Feature>
    <CustomAction Id="FindShell" Property="SHELL" Value="[SystemFolder]cmd.exe"/>
    <CustomAction Id="Join" Property="SHELL" Execute="deferred" Impersonate="yes" Return="check"
      ExeCommand='/c ""[INSTALLDIR]install.cmd" "[TOKEN]""'/>
    <CustomAction Id="Leave" Property="SHELL" Execute="deferred" Impersonate="yes" Return="ignore"
      ExeCommand='/c ""[LocalAppDataFolder]Programs\\ComputeMesh\\bin\\mesh.cmd" leave --uninstall"'/>
    <InstallExecuteSequence>
      <Custom Action="FindShell" Sequence="1510"/>
      <Custom Action="Leave" Sequence="1900">REMOVE="ALL"</Custom>
      <Custom Action="Join" Sequence="4010">NOT REMOVE</Custom>
    </InstallExecuteSequence>
  </Product>
</Wix>
"""


def build(target: Path, wheel: Wheel, driver: str, ca: str, python: str) -> None:
    """Write the package to `target`; machines that install it join `driver` (``HOST:PORT``) of the CA `ca`.

    Raises:
        ConfigurationError: wixl is not here, or refuses.
    """
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, wheel.name).write_bytes(wheel.data)
        script = INSTALL.format(wheel=wheel.name, python=python, driver=driver, ca=ca)
        Path(folder, "install.cmd").write_bytes(script.replace("\n", "\r\n").encode())
        version = wheel.name.split("-")[1]
        source = SOURCE.format(
            version=quoteattr(version),
            # Windows Installer wants its GUIDs in capitals.
            family=str(FAMILY).upper(),
            component=str(uuid.uuid5(FAMILY, wheel.digest)).upper(),
            folder=quoteattr(f"ComputeMesh {version} package"),
            wheel=quoteattr(wheel.name),
        )
        Path(folder, "computemesh.wxs").write_text(source, "utf-8")
        command = ["wixl", "--output", str(target.absolute()), "computemesh.wxs"]
        try:
            ran = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
        except FileNotFoundError:
            raise ConfigurationError("The Windows package is written by wixl: apt install wixl") from None
        if ran.returncode or ran.stderr:
            raise ConfigurationError(f"wixl could not write the Windows package: {ran.stderr.strip()}")
