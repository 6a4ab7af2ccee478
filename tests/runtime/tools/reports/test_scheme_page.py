"""The page of `explain --to`, as a real browser lays it out."""

import html
import json
import re
from dataclasses import replace
from pathlib import Path

import pytest

import diamond
from diamond.compiler.program.explanation.memory_parts import MemoryPart
from diamond.compiler.program.pictures.draw import draw_pictures, outline_plan
from diamond.compiler.program.pictures.memory import Memory
from diamond.runtime.failures import SetupError
from diamond.runtime.tools.reports.scheme import write_scheme_page
from tests.helpers.browser import needs_chromium, open_page

EXAMPLES = Path(__file__).parents[4] / "examples"
MARKUP = "</text><script>document.body.remove()</script><img src=a.png>$x$"
LONG = "WM" * 50
REPLICAS = "model mlp { }; data digits { batch = %d }; mesh { w = %d }; %s"
PIPELINE = """
model transformer { layers = 64; width = 64; heads = 8 }; data text { batch = 1024 }
mesh { dc = %d; stage = %d; gpu = 8 }
parallelism { pipeline(microbatches = %d) over stage; tensor over gpu }
replicas over dc { consistency = local(every = 20, outer = nesterov) }
"""
# The page itself may run no script, so another one measures it from outside.
INSPECTOR = """
<iframe src="a.html" width="900" height="900"></iframe><pre></pre><script>
const luminance = colour => colour.match(/[\\d.]+/g).slice(0, 3)
  .map(x => x / 255).map(x => x <= 0.04045 ? x / 12.92 : ((x + 0.055) / 1.055) ** 2.4)
  .reduce((sum, x, i) => sum + x * [0.2126, 0.7152, 0.0722][i], 0);
const holds = (a, b) => a.left <= b.left + 1 && b.right <= a.right + 1
  && a.top <= b.top + 1 && b.bottom <= a.bottom + 1;
const meets = (a, b) => a.left < b.right - 1 && b.left < a.right - 1
  && a.top < b.bottom - 1 && b.top < a.bottom - 1;
onload = () => {
  const page = frames[0].document, faults = [], texts = [];
  const fill = x => luminance(frames[0].getComputedStyle(x).fill);
  const locate = (svg, tag) =>
    [...svg.querySelectorAll(tag)].map(x => [x, x.getBoundingClientRect()]);
  for (const svg of page.querySelectorAll("svg")) {
    const lines = locate(svg, "text"), shapes = locate(svg, "rect");
    lines.forEach(([line, box], index) => {
      const complain = fault => faults.push(`${line.textContent} ${fault}`);
      texts.push(line.textContent);
      // The shape that was drawn last is the background, and must hold all the text.
      const [shape, outline] = shapes.findLast(([, other]) => meets(other, box)) ?? [];
      if (!shape || !holds(outline, box)) return complain("leaves its box");
      if (lines.slice(0, index).some(([, x]) => meets(x, box))) complain("overlaps");
      const [dark, light] = [fill(line), fill(shape)].sort((a, b) => a - b);
      if ((light + 0.05) / (dark + 0.05) < 4.5) complain("is faint");
      if (box.height < 10) complain("is tiny");
    });
  }
  document.querySelector("pre").textContent = JSON.stringify({
    faults, texts, prose: [...page.querySelectorAll("p, pre")].map(x => x.textContent),
    paper: fill(page.querySelector(".paper")),
    foreign: page.querySelectorAll("script, img").length,
  });
};
</script>"""


def list_plans():
    for size, pattern in [
        (7, "allreduce(algorithm = ring)"),
        (1024, "gossip(topology = ring)"),
        (1024, "gossip(topology = exponential)"),
        (5, "parameter_server(shards = 2)"),
        (100, "parameter_server"),
    ]:
        block = f"replicas over w {{ centralization = {pattern} }}"
        yield outline_plan(diamond.loads(REPLICAS % (size, size, block)))
    for sizes in (2, 4, 8), (4, 32, 128):
        yield outline_plan(diamond.loads(PIPELINE % sizes))
    yield outline_plan(diamond.loads("model mlp { }; data digits { }"))
    five = outline_plan(diamond.load(EXAMPLES / "five_axes.diamond"))
    yield five
    site, host, stage, *others = five.axes
    renamed = replace(host, name=LONG), replace(stage, name=MARKUP)
    yield replace(five, axes=(site, *renamed, *others))


@pytest.mark.slow
@pytest.mark.gate
@needs_chromium
@pytest.mark.parametrize("is_dark", [False, True])
def test_all_text_is_legible_and_stays_text(tmp_path, is_dark):
    parts = [MemoryPart(LONG, 2**36), MemoryPart(MARKUP, 2**35), MemoryPart("batch", 1)]
    memory = Memory(parts, capacity=2**35, device="h100")
    pictures = {
        f"{title} {index}": svg
        for index, plan in enumerate(list_plans())
        for title, svg in draw_pictures(plan, memory).items()
    }
    scheme = diamond.loads(
        f'model transformer {{ }}; data text {{ files = "{MARKUP}" }}'
    )
    notes = {"summary": [MARKUP], "stand_ins": [MARKUP]}
    write_scheme_page(scheme, pictures, tmp_path / "a.html", **notes)
    (tmp_path / "inspector.html").write_text(INSPECTOR)
    done = open_page(
        tmp_path / "inspector.html",
        "--allow-file-access-from-files",
        f"--blink-settings=preferredColorScheme={0 if is_dark else 1}",
    )
    assert "CONSOLE" not in done.stderr  # A request would be refused there.
    found = json.loads(html.unescape(re.search("<pre>(.*)</pre>", done.stdout)[1]))
    assert found["faults"] == []
    assert (found["paper"] < 0.1) == is_dark
    assert [MARKUP in text for text in found["prose"]] == [True] * 3
    assert MARKUP.replace(" ", "") in "".join(found["texts"]).replace(" ", "")
    assert found["foreign"] == 0


def test_only_an_earlier_page_is_replaced(tmp_path):
    scheme, path = diamond.loads("model mlp { }; data digits { }"), tmp_path / "a.html"
    for summary in ("first", "second"):
        write_scheme_page(scheme, {}, path, summary=[summary])
    assert "second" in path.read_text()
    path.write_text("<p>mine")
    with pytest.raises(SetupError, match="output of this `explain`"):
        write_scheme_page(scheme, {}, path)
    assert path.read_text() == "<p>mine"
