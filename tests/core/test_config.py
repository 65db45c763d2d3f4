"""Configuration is Dask's, with our defaults under it."""

import dask.config
import pytest

from computemesh import config
from computemesh.exceptions import ConfigurationError


@pytest.fixture
def cleared():
    """Dask's configuration without any of ours, as some test suites leave it; put back afterwards."""
    before = dict(dask.config.config)
    config.get("driver.port")
    dask.config.config.clear()
    yield
    dask.config.config.clear()
    dask.config.config.update(before)


def test_defaults_count_in_a_configuration_that_was_cleared(cleared):
    assert config.get("driver.port") == 8790
    assert config.get_section("gates") == {"battery": 60, "temperature": 90}


def test_what_is_set_counts_over_the_rest_of_its_section(cleared):
    with dask.config.set({"computemesh.placement.min-battery": 20}):
        assert config.get_section("gates") == {"battery": 20, "temperature": 90}
        assert config.get("placement.min-battery") == 20


def test_a_value_of_another_kind_is_named():
    with (
        dask.config.set({"computemesh.driver.port": "many"}),
        pytest.raises(ConfigurationError, match="driver.port is 'many'"),
    ):
        config.get("driver.port")


@pytest.mark.parametrize(
    ("said", "seconds"), [("10 min", 600), ("2h", 7200), ("5 minutes", 300), ("200 ms", 0.2), (3, 3)]
)
def test_a_duration_is_read_as_tasks_and_as_dask_say_it(said, seconds):
    with dask.config.set({"computemesh.driver.heartbeat-interval": said}):
        assert config.get_seconds("driver.heartbeat-interval") == seconds
