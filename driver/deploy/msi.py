"""Builds a Windows installer on Linux, using ``wixl`` and a WiX 3 source file.

``msiexec /i FILE TOKEN=…`` is the equivalent of ``install.sh``. It installs the bundled wheel, and runs ``mesh join
--install-service`` to create a logon task.
"""

from __future__ import annotations

import subprocess
import tempfile
import uuid
from pathlib import Path
from xml.sax.saxutils import quoteattr

from computemesh.driver.deploy.installer import Wheel
from computemesh.exceptions import ConfigurationError

UPGRADE_CODE = uuid.UUID("6d1c2ab1-3b63-4d2e-9f0b-7f6a1f4f1c11")
"""Shared by all versions. Installers do not replace each other, because ``mesh upgrade`` handles upgrades."""

INSTALL_SCRIPT = """@echo off
setlocal
set PYTHONPATH=%~dp0{wheel}
py -{python} -P -m computemesh.node_agent.deploy.install "%PYTHONPATH%" > "%TEMP%\\computemesh-command" || exit /b 1
set PYTHONPATH=
set /p mesh=<"%TEMP%\\computemesh-command"
del "%TEMP%\\computemesh-command"
call "%mesh%" join {driver} --ca {ca} --token %1 --install-service
"""

# The sequence numbers follow the standard actions InstallInitialize (1500) and InstallFiles (4000). 1033 is US English.
WIX_TEMPLATE = """<?xml version="1.0" encoding="utf-8"?>
<Wix xmlns="http://schemas.microsoft.com/wix/2006/wi">
  <Product Id="*" UpgradeCode="{upgrade_code}" Name="ComputeMesh" Version={version}
    Manufacturer="ComputeMesh" Language="1033">
    <Package InstallerVersion="500" Compressed="yes" InstallScope="perUser"/>
    <Media Id="1" Cabinet="files.cab" EmbedCab="yes"/>
    <Property Id="MsiHiddenProperties" Value="TOKEN"/>
    <Directory Id="TARGETDIR" Name="SourceDir">
      <Directory Id="LocalAppDataFolder">
        <Directory Id="INSTALLDIR" Name={directory}>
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


def build_msi(target: Path, wheel: Wheel, driver: str, ca: str, python: str) -> None:
    """Write an installer to `target` that joins `driver` (``HOST:PORT``) with the CA fingerprint `ca`.

    Raises
    ------
    ConfigurationError
        If wixl is missing or fails.
    """
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, wheel.name).write_bytes(wheel.data)
        script = INSTALL_SCRIPT.format(wheel=wheel.name, python=python, driver=driver, ca=ca)
        Path(directory, "install.cmd").write_bytes(script.replace("\n", "\r\n").encode())
        version = wheel.name.split("-")[1]
        source = WIX_TEMPLATE.format(
            version=quoteattr(version),
            # Windows Installer requires uppercase GUIDs.
            upgrade_code=str(UPGRADE_CODE).upper(),
            component=str(uuid.uuid5(UPGRADE_CODE, wheel.digest)).upper(),
            directory=quoteattr(f"ComputeMesh {version} package"),
            wheel=quoteattr(wheel.name),
        )
        Path(directory, "computemesh.wxs").write_text(source, "utf-8")
        command = ["wixl", "--output", str(target.absolute()), "computemesh.wxs"]
        try:
            result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
        except FileNotFoundError:
            raise ConfigurationError("Building the Windows installer requires wixl. Run `apt install wixl`.") from None
        if result.returncode or result.stderr:
            raise ConfigurationError(f"wixl failed to build the Windows installer: {result.stderr.strip()}")
