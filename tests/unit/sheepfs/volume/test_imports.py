"""No import circle in sheepfs.volume. Unlike lint-imports, this counts imports of types too."""

import re
from graphlib import TopologicalSorter
from pathlib import Path

import sheepfs.volume


def test_the_modules_form_no_circle():
    imports = {
        path.stem: set(re.findall(r"^ *from sheepfs\.volume(?:\.| import )(\w+)", text, re.M))
        for path in Path(sheepfs.volume.__file__).parent.glob("*.py")
        if (text := path.read_text())
    }
    TopologicalSorter(imports).prepare()
