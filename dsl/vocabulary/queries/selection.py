"""Says which checkpoint of a run is its result."""

from dataclasses import replace

from diamond.dsl.vocabulary.evaluation import Best
from diamond.dsl.vocabulary.scheme import Scheme


def keep_best_of_stop(scheme: Scheme) -> Scheme:
    """Returns the scheme with the `keep` that its `stop` implies, unless it has one.

    A run that stops early has by definition passed its best step. Whatever begins a run
    calls this, so that its checkpoints name their `keep` to all readers.

    Example:
        >>> from diamond.dsl.vocabulary import Patience, Train
        >>> train = Train(evaluate=10, stop=Patience(metric="f1"))
        >>> keep_best_of_stop(Scheme("tiny", train=train)).train.keep
        Best(metric='f1', better=None)
    """
    train = scheme.train
    if train.keep or not (train.stop and train.evaluate) or train.stop.result == "last":
        return scheme
    keep = Best(train.stop.metric, train.stop.better)
    return replace(scheme, train=replace(train, keep=keep))
