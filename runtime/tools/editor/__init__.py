"""The language server, which helps a user who edits a `.diamond` file.

Such a file holds a *scheme*, the declaration of a training run. An editor sends its
text over the Language Server Protocol, and the server answers with diagnostics, quick
fixes, completions, explanations and formatting.

Start with `server.py`, which receives the requests. Each change of the text makes a new
`Document` (`document.py`), which is parsed and checked as `diamondc check` would.
`fixes.py` turns the advice in a diagnostic into an edit. `cursor.py` finds what may be
written at the cursor, and `words.py` describes those words from the language's own
tables.
"""
