"""Defines the functions that each kind of data provides in order to be opened.

Data is opened in two phases, because *sites*, the separate holders of data in a
federated run, must agree in between. Each site *reads* its files, and tells the others
a *scan* of them: the names of its classes, or a table's columns and their statistics.
With the scans of all sites, each then *opens* its data, so that a class index or a
feature means the same at every site. If a single process reads all of the data, nobody
has to agree, and there are no scans.

`assembly/sources.py` has the `Source` of each kind, and `assembly/data.py` calls them.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.core.data.dataset import Dataset, LogFn
from diamond.runtime.core.data.options import ReadOptions

# Such a function makes one site's dataset, given the site's index and a function that
# logs its notes.
OpenSite = Callable[[int, LogFn], Dataset]


class ScanFormat(NamedTuple):
    """The functions by which a coordinator, which has no data, checks sites' scans.

    Attributes:
        check: Raises a `ValueError` unless another site's JSON is a scan. The JSON is
            not trusted, so the message quotes nothing of it.
        compare: Takes a scan, another site's scan and that site's index. Returns why
            the two cannot train together, as a phrase to follow "site N", or None.
    """

    check: Callable[[Any], None]
    compare: Callable[[Any, Any, int], str | None]


class Source(NamedTuple):
    """The functions that open one kind of data. Each may raise `DataError`.

    Attributes:
        read: Reads the files that a scheme's `data` block names. Only the other
            functions here, and a policy's checks, need to understand its result.
        open: Turns a result of `read` into a dataset. If the options have a partition,
            it divides the examples among sites, whose number is the third argument.
        scan: Returns what a site tells the others of its result of `read`, as JSON.
        agree: Merges the scans, and returns the function that opens each local site. It
            takes the scheme, the local sites' results of `read`, each site's scan (None
            if the site is absent), and a flag. The flag is false if some site's data
            has not been scanned, in which case a value that no scan lists may still
            exist.
    """

    read: Callable[[Any, ReadOptions], Any]
    open: Callable[[Any, ReadOptions, int], Dataset]
    scan: Callable[[Any], Any]
    agree: Callable[[Scheme, Mapping[int, Any], Sequence[Any], bool], OpenSite]
