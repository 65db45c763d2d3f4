"""Checks of an image's metadata."""

import pytest

from computemesh.node_agent.batch.podman import ContainerError, check_image


def test_ordinary_image():
    check_image(["org.opencontainers.image.title"], ["PATH=/bin", "EMPTY="])


@pytest.mark.parametrize(("annotations", "variables"), [(["run.oci.keep_original_groups"], []), ([], ["HTTPS_*"])])
def test_unsafe_image(annotations, variables):
    with pytest.raises(ContainerError):
        check_image(annotations, variables)
