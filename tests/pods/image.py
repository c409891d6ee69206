"""image.py BASE QUORATE OUT: adds the program to the archive of base-image, and derives the pods' sandbox image from the result."""

import hashlib
import io
import json
import shutil
import sys
import tarfile
from pathlib import Path

from harness import IMAGE


def add(archive, name, content):
    entry = tarfile.TarInfo(name)
    entry.size, entry.mode = len(content), 0o755
    archive.addfile(entry, io.BytesIO(content))


def program_layer(program):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as layer:
        add(layer, "usr/bin/quorate", Path(program).read_bytes())
        link = tarfile.TarInfo("usr/bin/quoratectl")
        link.type, link.linkname = tarfile.SYMTYPE, "quorate"
        layer.addfile(link)
    return buffer.getvalue()


def main(base, program, out):
    with tarfile.open(base) as archive:
        [manifest] = json.load(archive.extractfile("manifest.json"))
        image = json.load(archive.extractfile(manifest["Config"]))
    layer = program_layer(program)
    image["rootfs"]["diff_ids"].append("sha256:" + hashlib.sha256(layer).hexdigest())
    del image["history"]
    images = {IMAGE: image, "localhost/pause:1": image | {"config": {"Entrypoint": ["/usr/bin/sleep", "infinity"]}}}

    # The appended manifest.json overrides the first.
    with tarfile.open(shutil.copyfile(base, out), "a") as archive:
        add(archive, "program.tar", layer)
        manifests = []
        for number, (tag, config) in enumerate(images.items()):
            add(archive, f"{number}.json", json.dumps(config).encode())
            manifests.append({"Config": f"{number}.json", "RepoTags": [tag], "Layers": [*manifest["Layers"], "program.tar"]})
        add(archive, "manifest.json", json.dumps(manifests).encode())


if __name__ == "__main__":
    main(*sys.argv[1:])
