"""What a kind of data must do so that a scheme can open it, alone or at sites.

Data is opened in two phases, because sites with files of their own must agree in
between. Each site *reads* its files, and tells the others a *scan* of them: the names
of its classes, or a table's columns and their statistics. With the scans of all sites,
each then *opens* its data, so that a number means the same at every site. Data that
one process has as a whole needs no scans.

`assembly/sources.py` has the `Source` of each kind, and `assembly/data.py` calls them.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.data.dataset import Dataset, LogFn
from diamond.runtime.data.options import ReadOptions

# Makes one site's dataset, given the site's index and where its notes should go.
OpenSite = Callable[[int, LogFn], Dataset]


class ScanFormat(NamedTuple):
    """What can be done with scans alone, as by a coordinator that has no data.

    Attributes:
        check: Raises a `ValueError` unless another site's JSON is a scan. The message
            quotes nothing of it.
        compare: Takes a scan, another site's scan and that site's index. Returns why
            the two cannot train together, as a phrase to follow "site N", or None.
    """

    check: Callable[[Any], None]
    compare: Callable[[Any, Any, int], str | None]


class Source(NamedTuple):
    """The functions that open one kind of data. Each may raise `DataError`.

    Attributes:
        read: Reads the files that some settings name. Only the other functions here,
            and a policy's checks, need to understand its result.
        open: Turns a result of `read` into a dataset. If the options have a partition,
            the examples are dealt to the given number of sites.
        scan: Returns what a site tells the others of its result of `read`, as JSON.
        agree: Takes the scheme, the local sites' results of `read`, a scan or None for
            each site, and whether each site has sent its own scan.
    """

    read: Callable[[Any, ReadOptions], Any]
    open: Callable[[Any, ReadOptions, int], Dataset]
    scan: Callable[[Any], Any]
    agree: Callable[[Scheme, Mapping[int, Any], Sequence[Any], bool], OpenSite]
