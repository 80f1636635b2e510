"""CSI volumes and plugins, with the plugin of tests/storage, and the dynamic host volumes that later Nomads have."""

from pathlib import Path

from client import scenario
from scenarios.nomad_workloads import UNKNOWN, allocation, job, register

WRITER = {"AccessMode": "single-node-writer", "AttachmentMode": "file-system"}
SPECIFICATION = """
id          = "%s"
name        = "%s"
type        = "csi"
plugin_id   = "dirs"
external_id = "%s"
capability {
  access_mode     = "single-node-writer"
  attachment_mode = "file-system"
}
"""


def _volumes(name, **fields):
    return {"Volumes": [{"ID": name, "Name": name, "PluginID": "dirs", "RequestedCapabilities": [WRITER]} | fields]}


def _with_allocation_count(plugin):
    return plugin | {"Allocations": len(plugin["Allocations"])}


def _start_plugin(api):
    request = job("plugin")
    task = request["Job"]["TaskGroups"][0]["Tasks"][0]
    disks = api.directory / "disks"
    (disks / "old").mkdir(parents=True)
    task["Config"] = {"command": str(Path(api.meshctl).with_name("storage")), "args": [str(disks), "n1"]}
    task["CSIPluginConfig"] = {"ID": "dirs", "Type": "monolith", "MountDir": "/csi"}
    register(api, request)
    api.until("/v1/plugin/csi/dirs", lambda plugin: plugin["NodesHealthy"] and plugin["ControllersHealthy"])


@scenario("nomad")
def csi(api):
    api.get("/v1/plugins?type=csi", name="none")
    api.get("/v1/volumes?type=csi", name="none")
    api.put("/v1/volume/csi/db", _volumes("db", ExternalID="old"), name="no plugin", text="")
    _start_plugin(api)
    for query in ("type=csi", "type=csi&prefix=di", "type=csi&prefix=x", ""):
        api.get(f"/v1/plugins?{query}")
    api.get("/v1/plugin/csi/dirs", maps=("Nodes", "Controllers"), view=_with_allocation_count)
    api.get("/v1/plugin/csi/unknown")

    api.put("/v1/volume/csi/db", _volumes("db", ExternalID="old", Secrets={"a": "b"}, Parameters={"c": "d"}))
    api.put("/v1/volume/csi/bad", "{", name="not JSON", text="")
    api.put("/v1/volume/csi/bad", {"Volumes": []}, name="no volume")
    api.put("/v1/volume/csi/bad", _volumes("bad", ExternalID="old", RequestedCapabilities=[]), name="no mode", text="")
    api.put("/v1/volume/csi/new/create", _volumes("new"))
    api.put("/v1/volume/csi/bad/create", _volumes("bad", PluginID="unknown"), text="")
    for query in ("prefix=d", "plugin_id=dirs", "plugin_id=x", "namespace=*", "per_page=1", "node_id={node}"):
        api.get("/v1/volumes?type=csi&" + query, **({"node": UNKNOWN} if "{" in query else {}))
    api.get("/v1/volumes")
    api.get("/v1/volume/csi/db")
    api.get("/v1/volume/csi/unknown")

    node = api.get("/v1/nodes", record=False).json[0]["ID"]
    api.delete("/v1/volume/csi/db/detach?node={node}", node=node, name="not attached", text="")
    api.delete("/v1/volume/csi/db/detach", name="no node")
    api.delete("/v1/volume/csi/unknown/detach?node={node}", node=node)
    api.get("/v1/volumes/external?plugin_id=dirs", text="")
    api.get("/v1/volumes/snapshot?plugin_id=dirs", text="")
    api.put("/v1/volumes/snapshot", {"Snapshots": [{"SourceVolumeID": "db", "PluginID": "dirs"}]}, text="")
    api.post("/v1/volumes/snapshot", {"Snapshots": [{"SourceVolumeID": "db", "PluginID": "dirs"}]}, text="")
    api.delete("/v1/volumes/snapshot?plugin_id=dirs&snapshot_id=s", text="")

    # The real Nomad cannot mount through a plugin that raw_exec runs, so claims are left to tests/storage.
    _commands(api, node)
    api.delete("/v1/volume/csi/new/delete")
    api.delete("/v1/volume/csi/unknown/delete", text="")
    api.delete("/v1/volume/csi/unknown", text="not found")
    api.put("/v1/volume/csi/spare", _volumes("spare", ExternalID="old"), record=False)
    api.delete("/v1/volume/csi/spare")


def _commands(api, node):
    def run(line, *expect, **options):
        api.cli(*line.split(), expect=expect, **options)

    run("plugin status", "dirs")
    run("plugin status di", "dirs", name="prefix")
    run("plugin status -verbose dirs", name="verbose")
    run("plugin status -json dirs", '"NodesHealthy": 1', name="json")
    run("plugin status unknown", "No plugins(s) with prefix or ID", name="unknown")
    run("volume status", "db", "new")
    run("volume status d", "dirs", name="prefix")
    run("volume status -verbose db", name="verbose")
    run("volume status -json db", '"ExternalID": "old"', name="json")
    run("volume status unknown", "No volumes(s) with prefix or ID", name="unknown")
    run("volume init", "volume.hcl")
    run("volume init -json", "volume.json", name="json")
    run("volume create " + api.file("made.hcl", SPECIFICATION % ("made", "made", "")), "Created external volume")
    run("volume register " + api.file("again.hcl", SPECIFICATION % ("again", "again", "old")))
    run(f"volume detach again {node[:8]}")
    run("volume deregister aga", "Successfully deregistered")
    run("volume delete made", "Successfully deleted")
    run("volume snapshot create db first")
    run("volume snapshot list -plugin dirs")
    run("volume snapshot delete dirs first")


@scenario("nomad", acl=True, compare=False)
def host_volumes(api):
    api.token = api.put("/v1/acl/bootstrap", record=False).json["SecretID"]
    node = api.until("/v1/nodes", lambda nodes: nodes and nodes[0]["Status"] == "ready")[0]["ID"]
    rules = 'namespace "default" {\n  policy = "write"\n}\n'
    api.put("/v1/acl/policy/write", {"Name": "write", "Rules": rules})
    writer = api.put("/v1/acl/token", {"Type": "client", "Policies": ["write"]}).json["SecretID"]

    def put(verb, status, token=None, **volume):
        reply = api.put(f"/v1/volume/host/{verb}", {"Volume": volume}, token=token)
        assert reply.status == status, (verb, volume, reply.text)
        return reply.json["Volume"] if status == 200 else reply.text

    # A job that waits for the volume starts when the volume is ready.
    group = {"Volumes": {"data": {"Name": "data", "Type": "host", "Source": "db"}}}
    register(api, job("user", group=group))
    created = put("create", 200, writer, Name="db", Parameters={"mode": "0750"})
    assert (created["NodeID"], created["PluginID"]) == (node, "mkdir")
    assert Path(created["HostPath"]).stat().st_mode & 0o777 == 0o750
    claimant, path = allocation(api, "user"), "/v1/volume/host/" + created["ID"]
    volume = api.get(path, token=writer).json
    assert (volume["State"], [one["ID"] for one in volume["Allocations"]]) == ("ready", [claimant])
    assert api.get("/v1/node/{id}", id=node).json["HostVolumes"]["db"]["ID"] == created["ID"]

    assert "of this name exists" in put("create", 400, Name="db")
    assert "is not met" in put("create", 400, Name="a", Constraints=[{"LTarget": "a", "Operand": "=", "RTarget": "b"}])
    assert "not in node pool" in put("create", 400, Name="a", NodePool="gpu")
    assert "is missing" in put("create", 400, Name="a", PluginID="lvm")
    assert "octal" in put("create", 400, Name="a", Parameters={"mode": "x"})
    assert "does not exist" in put("create", 400, Name="a", ID=UNKNOWN)
    put("create", 403, writer, Name="a", Namespace="other")
    put("register", 403, writer, Name="a", NodeID=node, HostPath="/")
    assert "host path is required" in put("register", 400, Name="a", NodeID=node)
    existing = api.directory / "existing"
    existing.mkdir()
    registered = put("register", 200, Name="logs", NodeID=node, HostPath=str(existing))
    assert sorted(one["Name"] for one in api.get("/v1/volumes?type=host", token=writer).json) == ["db", "logs"]
    assert api.get("/v1/volumes?type=host", token="").status == 403
    assert api.get("/v1/volumes?type=csi", token="").status == 403

    assert api.delete(path, token=writer).status == 403
    assert "in use" in api.delete(path).text
    api.delete("/v1/job/user")
    api.until(path, lambda volume: not volume["Allocations"])
    assert [api.delete("/v1/volume/host/" + one["ID"]).status for one in (created, registered)] == [200, 200]
    assert api.get(path).status == 404 and not Path(created["HostPath"]).exists() and existing.is_dir()
    assert api.get("/v1/volumes?type=host").json == []
