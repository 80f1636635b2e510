"""Consul's prepared queries."""

from client import scenario
from scenarios.catalog_helpers import UNKNOWN, check_blocking, check_read_options, dns_once_known, wrong_methods

QUERY = "/v1/query"


def nodes_of(execution):
    return execution | {"Nodes": sorted(entry["Node"]["Node"] for entry in execution["Nodes"])}


@scenario("consul")
def prepared_queries(api):
    for number, status in enumerate(("passing", "warning", "critical"), 1):
        service = {"Service": "db", "Port": 5432, "Tags": [status], "Meta": {"n": str(number)}}
        node = {"Node": status, "Address": f"192.0.2.{number}", "NodeMeta": {"rack": status}, "Service": service}
        api.put("/v1/catalog/register", node | {"Check": {"Name": "up", "Status": status}}, record=False)
    api.get(QUERY, name="none")
    session = api.put("/v1/session/create", record=False).json["ID"]
    template = {"Type": "name_prefix_match", "Regexp": "^geo-([a-z]+)-?(.*)$", "RemoveEmptyTags": True}
    ids = {}
    for name, (fields, service) in {
        "plain": ({}, {}),
        "strict": ({"DNS": {"TTL": "1m"}}, {"OnlyPassing": True, "Near": "_agent"}),
        "tagged": ({"Template": {"RemoveEmptyTags": True}}, {"Tags": ["!passing"]}),
        "meta": ({}, {"NodeMeta": {"rack": "passing"}, "ServiceMeta": {"n": "1"}}),
        "ignoring": ({}, {"IgnoreCheckIDs": ["up"], "OnlyPassing": True}),
        "failover": ({}, {"Service": "nothing", "Failover": {"NearestN": 2, "Datacenters": ["dc2"]}}),
        "bound": ({"Session": session}, {}),
        "geo": ({"Template": template}, {"Service": "${match(1)}", "Tags": ["${match(2)}"]}),
    }.items():
        ids[name] = api.post(QUERY, {"Name": name, "Service": {"Service": "db"} | service} | fields, name=name).json[
            "ID"
        ]
        api.get("/v1/query/{id}", id=ids[name], name=name)
    for name in (*(name for name in ids if name != "geo"), "PLAIN", "geo-db", "geo-db-warning", "nothing"):
        api.get(f"/v1/query/{name}/execute", view=nodes_of)
        api.get(f"/v1/query/{name}/explain")
    for name in ("strict", "meta", "ignoring", "geo-db-warning"):
        api.compare(f"DNS {name}.query", dns_once_known(f"{name}.query.consul"))
    api.get("/v1/query/{id}/execute", id=ids["strict"])
    api.get("/v1/query/{id}/execute", id=ids["geo"], name="template")
    for query in ("limit=1", "limit=0", "limit=x", "near=_agent", "dc=nowhere"):
        api.get(f"/v1/query/plain/execute?{query}", view=lambda execution: len(execution["Nodes"]))
    api.get(QUERY, view=lambda queries: sorted(query["Name"] for query in queries))
    check_read_options(api, QUERY)
    changed = {"Name": "plain", "Service": {"Service": "other"}}
    check_blocking(api, QUERY, lambda: api.put(f"{QUERY}/{ids['plain']}", changed, record=False))
    read = api.get("/v1/query/{id}", id=ids["plain"], name="changed").json[0]
    api.put("/v1/query/{id}", read, id=ids["plain"], name="as it was read")

    db = {"Service": {"Service": "db"}}
    for name, body in {
        "no service": {"Name": "x"},
        "no name": db,
        "taken name": db | {"Name": "strict"},
        "unknown session": db | {"Session": UNKNOWN},
        "invalid session": db | {"Session": "nonsense"},
        "invalid type": db | {"Name": "x", "Template": {"Type": "regex"}},
        "token": db | {"Name": "with-token", "Token": "secret"},
        "mesh": {"Name": "mesh", "Service": {"Service": "db", "Connect": True}},
    }.items():
        api.post(QUERY, body, name=name, text="invalid session" if "session" in name else None)
    invalid = db | {"Name": "x", "Template": template | {"Regexp": "("}}
    api.post(QUERY, invalid, name="invalid pattern", text="Bad Regexp")
    api.post(QUERY, db | {"Name": "x", "DNS": {"TTL": "soon"}}, name="invalid TTL", text="invalid duration")
    api.post(QUERY, "{", name="invalid JSON", text="Request decode failed")
    for query in (UNKNOWN, "nonsense"):
        api.get(f"{QUERY}/{query}")
        api.put(f"{QUERY}/{query}", db | {"Name": "y"})
        api.delete(f"{QUERY}/{query}")
    api.delete("/v1/query/{id}", id=ids["plain"])
    api.put(f"/v1/session/destroy/{session}", record=False)
    api.get("/v1/query/{id}", id=ids["bound"], name="deleted with its session")
    wrong_methods(api, "DELETE", QUERY, "/v1/query/strict/execute", "/v1/query/strict/explain")
