"""`diamondc predict`."""

import csv
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from diamond.runtime.cli import options
from diamond.runtime.cli.plugin import plugins

if TYPE_CHECKING:
    from numpy.typing import NDArray

CSV = ".csv"
# A row has one of what an array has many of.
COLUMN_HEADERS = {
    "files": "file",
    "classes": "class",
    "probabilities": "probability",
    "predictions": "prediction",
}


@click.command(
    epilog=options.format_examples(
        "diamondc predict runs/photos holidays/ --to holidays.csv",
        "diamondc predict runs/visits new.parquet --to predicted.csv",
        "diamondc predict runs/digits new.npy --to predicted.npz",
    )
)
@click.argument("run", type=click.Path(file_okay=False, path_type=Path))
@click.argument("inputs", type=click.Path(path_type=Path))
@click.option(
    "--to",
    required=True,
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="The file to write: .csv, with a row for each example, or .npz.",
)
@plugins
def predict(run: Path, inputs: Path, to: Path) -> int:
    """Predict new examples with the model of a run.

    INPUTS is a folder of images, or a table, if the run was trained on such data; they
    are scaled as they were in training. Or it is a .npy file with a row for each
    example, or a .npz file with the name of the inputs that the run was trained on. The
    output has classes and their probabilities, or the numbers that the model predicts.
    """
    import numpy as np

    from diamond.runtime.failures import SetupError, format_reason
    from diamond.runtime.inference.predict import predict_examples

    arrays = predict_examples(run, inputs)
    try:
        if to.suffix == CSV:
            _write_csv(to, arrays)
        else:
            with to.open("wb") as file:  # `savez` would add a suffix to a name
                np.savez(file, allow_pickle=False, **arrays)
    except OSError as error:
        reason = format_reason(error)
        raise SetupError(f"{to} cannot be written: {reason}") from error
    num_examples = len(next(iter(arrays.values())))
    names = [name for name in arrays if name not in ("files", "names")]
    click.echo(f"wrote {' and '.join(names)} of {num_examples:,} examples to {to}")
    return 0


def _write_csv(to: Path, arrays: "Mapping[str, NDArray[Any]]") -> None:
    """Writes a row for each example, and a column for each class."""
    titles, columns = [], []
    for name, array in arrays.items():
        if name == "names":
            continue
        name = COLUMN_HEADERS[name]
        rows = array.reshape(len(array), -1)
        if name == "probability" and "names" in arrays:
            titles += arrays["names"].tolist()
        elif rows.shape[1] == 1:
            titles.append(name)
        else:
            titles += [f"{name}.{i}" for i in range(rows.shape[1])]
        columns += list(rows.T)
    with to.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(titles)
        writer.writerows(zip(*columns, strict=True))
