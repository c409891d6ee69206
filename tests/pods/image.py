"""image.py BASE QUORATE RELEASED OUT: adds an image for each program, and the pods' sandbox image, to the archive of base-image."""

import hashlib
import io
import json
import os
import shutil
import sys
import tarfile
from pathlib import Path

from harness import IMAGE, RELEASED_IMAGE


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


def main(base, program, released, out):
    with tarfile.open(base) as archive:
        [manifest] = json.load(archive.extractfile("manifest.json"))
        image = json.load(archive.extractfile(manifest["Config"]))
    del image["history"]
    pause = {"config": {"Entrypoint": ["/usr/bin/sleep", "infinity"]}}

    # The appended manifest.json overrides the first.
    with tarfile.open(shutil.copyfile(base, out), "a") as archive:
        manifests = []
        for number, (tag, file, changes) in enumerate(
            [(IMAGE, program, {}), (RELEASED_IMAGE, released, {}), ("localhost/pause:1", os.devnull, pause)]
        ):
            layer = program_layer(file)
            rootfs = image["rootfs"] | {"diff_ids": [*image["rootfs"]["diff_ids"], "sha256:" + hashlib.sha256(layer).hexdigest()]}
            add(archive, f"{number}.tar", layer)
            add(archive, f"{number}.json", json.dumps(image | changes | {"rootfs": rootfs}).encode())
            manifests.append({"Config": f"{number}.json", "RepoTags": [tag], "Layers": [*manifest["Layers"], f"{number}.tar"]})
        add(archive, "manifest.json", json.dumps(manifests).encode())


if __name__ == "__main__":
    main(*sys.argv[1:])
