"""Makes a coordinator's gateway without the rest of `serve`."""

from unittest import mock

from diamond.runtime.federation.base_model.served_model import ServedModel
from diamond.runtime.federation.coordinator.gateway import SiteGateway
from diamond.runtime.federation.state.record import Record


def make_gateway(scheme, run_dir, num_sites, **given):
    """Returns a gateway that has mocks for the parts that are not `given`."""
    defaults = {
        "model": ServedModel(folder=run_dir),
        "plugins": {},
        "num_to_start": num_sites,
        "min_sites": num_sites,
        "authority": mock.Mock(),
        "saved_work": mock.Mock(),
        "make_server": mock.Mock(),
        "note": print,
    }
    return SiteGateway(
        scheme, Record(), run_dir, num_sites=num_sites, **defaults | given
    )
