"""The build backend (PEP 517) of the server's wheel. maturin builds one crate, so this adds `kvctl` to `kvnode`."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import maturin

# maturin packs the files of this folder as programs; see `data` in pyproject.toml.
SCRIPTS = Path("../../target/server-wheel/scripts")


def build_wheel(wheel_directory, config_settings=None, metadata_directory=None):
    profile = ["--profile", os.environ.get("WHEEL_PROFILE", "wheel")]
    command = ["cargo", "build", "--locked", "-p", "kvctl", "--message-format=json-render-diagnostics", *profile]
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout
    [kvctl] = filter(None, (json.loads(line).get("executable") for line in output.splitlines()))
    SCRIPTS.mkdir(parents=True, exist_ok=True)
    shutil.copy(kvctl, SCRIPTS)
    return maturin.build_wheel(wheel_directory, {"maturin.build-args": profile}, metadata_directory)
