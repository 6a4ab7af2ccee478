"""Opens the training data at those sites of a pipeline that read it, its *readers*.

Normally, site 0 is the only reader, and feeds all replicas. Under a `quorum`, a replica
has to train without the others, so the first site of each reads a copy of the same
data. Under `partition = files`, each of those sites reads other files.
"""

from typing import NamedTuple

from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.dsl.vocabulary.queries.roles import has_private_files
from diamond.dsl.vocabulary.site_data import Descriptions
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.assembly.loading import load_data
from diamond.runtime.base.processes import ALONE
from diamond.runtime.core.data import Dataset
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.python.user_datasets import refuse_loader
from diamond.runtime.failures import DataError, wrap_value_errors
from diamond.runtime.federation.stages import batches
from diamond.runtime.federation.stages.batches import DataDescription


class OwnData(NamedTuple):
    """A reader's data, and the result of `describe_data` for it."""

    data: Dataset
    description: DataDescription

    def assume_alike(self, hosted: HostedPipeline) -> DataDescription:
        """Returns the run's description, if all readers have such data."""
        count = hosted.num_replicas if has_private_files(hosted.scheme) else 1
        return batches.merge_descriptions([self.description] * count)


def describe_readers(hosted: HostedPipeline) -> str:
    """Returns a clause that tells the user which sites need data, and why."""
    if len(readers := hosted.readers) == 1:
        return "only site 0 needs the data"
    sites = f"the sites {', '.join(map(str, readers))} each need"
    if has_private_files(hosted.scheme):
        return f"{sites} their replica's files, whose number replaces `{{site}}`"
    return f"{sites} a copy of the data, since under `quorum` any replica may be absent"


def open_own_data(
    hosted: HostedPipeline,
    site: int,
    options: ReadOptions,
    descriptions: Descriptions | None,
) -> OwnData:
    """Returns a reader's data, or raises `DataError`."""
    scheme = hosted.join_stages()
    try:
        if has_private_files(scheme):
            with wrap_value_errors():
                data = open_scheme_data(
                    scheme=scheme,
                    root=options.root,
                    rank=hosted.grid.locate(site).replica,
                    num_processes=hosted.num_replicas,
                    log=options.log,
                    rules=options.rules,
                    descriptions=descriptions,
                )
        else:
            data, _ = load_data(scheme, options, None, ALONE, descriptions=descriptions)
    except DataError as error:
        if len(hosted.readers) == 1:
            raise
        raise DataError(f"{error}\n{describe_readers(hosted)}") from error
    refuse_loader(data, "a served run")
    description = batches.describe_data(scheme, data)
    try:
        batches.check_description(description)
    except ValueError as error:
        raise DataError(f"this site {error}") from None
    return OwnData(data, description)
