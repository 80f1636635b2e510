"""Terraform's Consul provider, run by OpenTofu. Consul 1.7 lacks most of the resources, so only meshctl runs."""

import json
import os
import shutil
import subprocess
from pathlib import Path

from client import Client, scenario
from scenarios.consul_acl import WITH_ROOT, start_as_root

CONFIGURATION = Path(__file__).resolve().parent.parent / "terraform" / "consul.tf"
#: The resources that the provider can import, with the ID that it expects.
IMPORT_IDS = {
    "consul_acl_policy": "{id}",
    "consul_acl_role": "{id}",
    "consul_acl_token": "{id}",
    "consul_config_entry": "{kind}/{name}",
    "consul_intention": "{id}",
    "consul_node": "{name}",
    "consul_prepared_query": "{id}",
}


def tofu(api: Client, *arguments: str, changed: bool = True) -> str:
    variables = {"CONSUL_HTTP_TOKEN": api.token, "TF_VAR_changed": json.dumps(changed), "TF_CLI_ARGS": "-no-color"}
    result = subprocess.run(
        [api.tools["tofu"], *arguments],
        cwd=api.directory,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, f"tofu {' '.join(arguments)}:\n{result.stdout[-6000:]}{result.stderr[-6000:]}"
    return result.stdout


def mirror_provider(api: Client) -> Path:
    """Puts the provider under the full address that OpenTofu gives to hashicorp/consul."""
    address = tofu(api, "providers").partition("provider[")[2].partition("]")[0]
    mirror = api.directory / "providers"
    shutil.copytree(next(Path(api.tools["providers"]).glob("*/hashicorp/consul")), mirror / address)
    return mirror


def import_again(api: Client) -> None:
    """Forgets one resource of each importable type, and imports it."""
    resources = json.loads(tofu(api, "show", "-json"))["values"]["root_module"]["resources"]
    by_type = {one["type"]: one for one in resources if one["mode"] == "managed"}
    for kind, pattern in IMPORT_IDS.items():
        resource = by_type[kind]
        tofu(api, "state", "rm", resource["address"])
        tofu(api, "import", resource["address"], pattern.format(**resource["values"]))


@scenario("consul", acl=True, config=WITH_ROOT, compare=False)
def every_resource(api):
    start_as_root(api)
    api.until("/v1/acl/policies", bool)
    shutil.copy(CONFIGURATION, api.directory)
    tofu(api, "init", "-plugin-dir", str(mirror_provider(api)))
    for changed in (False, True):
        tofu(api, "apply", "-auto-approve", changed=changed)
        tofu(api, "plan", "-detailed-exitcode", changed=changed)
    import_again(api)
    tofu(api, "plan", "-detailed-exitcode")
    tofu(api, "destroy", "-auto-approve")
    for path in ("acl/roles", "acl/auth-methods", "query", "connect/intentions", "config/service-defaults"):
        assert api.get(f"/v1/{path}").json == [], path
