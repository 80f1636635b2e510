"""Services and checks in Consul's configuration files."""

from client import scenario

CONFIG = """
enable_local_script_checks = true
service {
  name = "web"
  port = 80
  tags = ["a"]
  meta { some_key = "1" }
  enable_tag_override = true
  check {
    id = "fine"
    args = ["sh", "-c", "echo all well"]
    interval = "1s"
  }
}
checks = [
  { name = "warns", args = ["sh", "-c", "echo careful >&2; exit 1"], interval = "1s" },
  { name = "fails", args = ["sh", "-c", "echo broken; exit 2"], interval = "1s", status = "passing" },
  { name = "hangs", args = ["sleep", "60"], interval = "1s", timeout = "1s", status = "passing" },
  { name = "reported", ttl = "10m", service_id = "web", notes = "n" },
]
"""
EXPECTED = {"fine": "passing", "warns": "warning", "fails": "critical", "hangs": "critical"}


@scenario("consul", config=CONFIG)
def scripts_and_reload(api):
    def replace_config(text):
        path = next(path for path in api.directory.glob("consul-*.hcl") if "script_checks" in path.read_text())
        path.write_text(text)

    api.get("/v1/agent/services")
    api.until("/v1/agent/checks", lambda checks: all(checks[name]["Status"] == EXPECTED[name] for name in EXPECTED))
    api.get("/v1/agent/checks", varying=("hangs.Output",))
    script = {"Name": "remote", "Args": ["true"], "Interval": "1s"}
    api.put("/v1/agent/check/register", script, text="Scripts are disabled on this agent from remote calls")
    api.put("/v1/agent/check/pass/reported")

    replace_config(CONFIG.replace("port = 80", "port = 81").replace('name = "hangs"', 'name = "renamed"'))
    api.put("/v1/agent/reload")
    api.get("/v1/agent/services", name="changed")
    api.get("/v1/agent/checks", name="changed", view=lambda checks: [sorted(checks), checks["reported"]["Status"]])
    replace_config(CONFIG.replace("port = 80", "prot = 80"))
    api.put("/v1/agent/reload", name="unknown key", text="")
    api.get("/v1/agent/services", name="unchanged")
    replace_config("enable_local_script_checks = true")
    api.put("/v1/agent/reload", name="no definitions")
    api.get("/v1/agent/services", name="no definitions")
    api.get("/v1/agent/checks", name="no definitions")
    api.until("/v1/catalog/services", lambda services: "web" not in services)


TOKEN = "11111111-2222-3333-4444-555555555555"
WITH_TOKENS = f"""
acl {{ tokens {{ master = "root" }} }}
services = [{{ name = "allowed", token = "root" }}, {{ name = "denied" }}, {{ name = "later", token = "{TOKEN}" }}]
"""


@scenario("consul", config=WITH_TOKENS, acl=True, compare=False)
def tokens_of_definitions(api):
    """Consul asks again only after a minute or more."""
    api.token = "root"
    assert set(api.until("/v1/catalog/services", lambda services: "allowed" in services)) == {"allowed", "consul"}
    assert set(api.get("/v1/agent/services").json) == {"allowed", "denied", "later"}
    api.put("/v1/acl/token", {"SecretID": TOKEN, "ServiceIdentities": [{"ServiceName": "later"}]})
    assert "denied" not in api.until("/v1/catalog/services", lambda services: "later" in services)
