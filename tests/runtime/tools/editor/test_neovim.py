"""A real editor, set up as `docs/reference/editors.md` says, with its default keys."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("nvim"), reason="needs Neovim"),
]
TEXT = """\
data arrays { file = "größe-\U0001f48e.npz"; bach = 8 }
mesh{site=2}
replicas over site {
  compression = tern
}
"""
MENDED = """\
data arrays { file = "größe-\U0001f48e.npz"; batch = 8 }
mesh { site = 2 }
replicas over site {
  compression = ternary
}
"""
# Each step presses keys and then waits for their effect, while the editor runs.
SCRIPT = """
local seen = {}
local function has(pattern)
  return table.concat(vim.api.nvim_buf_get_lines(0, 0, -1, true), "\\n"):find(pattern)
end
vim.ui.select = function(items, _, choose) choose(items[1]) end
local steps = {
  { "", function()
    local first = vim.diagnostic.get(0, { lnum = 0 })[1]
    if first then
      local line = vim.api.nvim_buf_get_lines(0, 0, 1, true)[1]
      seen.before = line:sub(1, first.col)
      seen.underlined = line:sub(first.col + 1, first.end_col)
      seen.message = first.message
    end
    return first
  end },
  { "gra", function() return has("batch") end },
  { "4GA<C-X><C-O>", function() return has("ternary") end },
  { "<Esc>K", function()
    local window = vim.b.lsp_floating_preview
    local buffer = window and vim.api.nvim_win_get_buf(window)
    seen.hover = buffer and vim.api.nvim_buf_get_lines(buffer, 0, 1, true)[1]
    return seen.hover
  end },
  { ":lua vim.lsp.buf.format({ timeout_ms = 60000 })<CR>", function()
    return has("mesh { ") and #vim.diagnostic.get(0) == 0
  end },
}
local function take(index)
  if not steps[index] then
    vim.fn.writefile({ vim.json.encode(seen) }, "seen.json")
    return vim.cmd("write | qall")
  end
  io.stderr:write("step ", index, "\\n")
  vim.api.nvim_input(steps[index][1])
  local function poll()
    if steps[index][2]() then take(index + 1) else vim.defer_fn(poll, 20) end
  end
  poll()
end
take(1)
"""


def run_neovim(folder, *arguments):
    homes = ("CONFIG", "DATA", "STATE", "CACHE")
    environment = {
        **os.environ,
        **{f"XDG_{name}_HOME": str(folder) for name in homes},
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
    }
    command = ["nvim", "--headless", "-n", *arguments]
    options = {"cwd": folder, "env": environment, "stdin": subprocess.DEVNULL}
    return subprocess.run(command, timeout=120, **options).returncode


@pytest.mark.parametrize(("mark", "end"), [("", "\n"), ("\ufeff", "\r\n")])
def test_neovim_shows_fixes_completes_explains_and_formats(tmp_path, mark, end):
    if run_neovim(tmp_path, "-c", "execute 'cquit' !has('nvim-0.11')"):
        pytest.skip("needs Neovim 0.11")
    page = Path("docs/reference/editors.md").read_text(encoding="utf-8")
    [setup] = re.findall(r"^```lua\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    (tmp_path / "init.lua").write_text(setup)
    (tmp_path / "script.lua").write_text(SCRIPT)
    file = tmp_path / "a scheme.diamond"
    file.write_bytes((mark + TEXT.replace("\n", end)).encode())
    assert run_neovim(tmp_path, "-u", "init.lua", "-S", "script.lua", file.name) == 0
    seen = json.loads((tmp_path / "seen.json").read_text(encoding="utf-8"))
    assert (seen["before"], seen["underlined"]) == (TEXT.partition("bach")[0], "bach")
    assert "did you mean `batch`?" in seen["message"]
    assert seen["hover"] == "`ternary`: compression"
    assert file.read_bytes().decode() == mark + MENDED.replace("\n", end)
