"""Reads the long explanation of each diagnostic code, for `diamondc explain D021`.

The explanations are the sections of `codes.md`, which ships with the package and also
serves as the documentation page. Each section has a heading `## D021: title`.
"""

from pathlib import Path


def read_sections() -> dict[str, str]:
    """Returns the Markdown section for each code, without the leading `## `.

    Example:
        >>> print(read_sections()["D003"].partition("```")[0])
        D003: not UTF-8
        <BLANKLINE>
        A scheme is text in UTF-8.
        <BLANKLINE>
        <BLANKLINE>
    """
    page = Path(__file__).with_name("codes.md").read_text("utf-8")
    _introduction, *sections = page.split("\n## ")
    return {section.partition(":")[0]: section.rstrip() for section in sections}
