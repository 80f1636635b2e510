"""Commands that reach no agent. Each side runs its own program for them."""

from client import scenario


def use_own_program(api):
    if not api.is_real:
        api.program = str(api.directory / "links" / api.api)


@scenario("nomad", client=False)
def nomad_local_commands(api):
    use_own_program(api)
    api.cli("version", expect=("Nomad v1.",))
    valid = 'data_dir = "/var/lib/nomad"\nserver {\n  enabled = true\n  bootstrap_expect = 1\n}\n'
    api.cli("config", "validate", api.file("valid.hcl", valid), name="valid")
    api.cli("config", "validate", api.file("unknown.hcl", valid + "colour = 1\n"), name="unknown", expect=("colour",))
    api.cli("config", "validate", "missing.hcl", name="missing")
    api.cli("agent", "-colour", name="unknown flag", expect=("flag provided but not defined: -colour",))


@scenario("consul")
def consul_local_commands(api):
    use_own_program(api)
    api.cli("version", expect=("Consul v1.",))
    valid = 'data_dir = "/var/lib/consul"\nbind_addr = "127.0.0.1"\n'
    api.cli("validate", api.file("valid.hcl", valid), name="valid", expect=("Configuration is valid!",))
    api.cli("validate", api.file("unknown.hcl", valid + "colour = 1\n"), name="unknown", expect=("colour",))
    api.cli("validate", api.file("key.hcl", valid + 'encrypt = "not base64"\n'), name="invalid key")
    api.cli("validate", "missing.hcl", name="missing")
    api.cli("validate", name="no file", expect=("Must specify at least one config file or directory",))
    api.cli("agent", "-colour", name="unknown flag", expect=("flag provided but not defined: -colour",))
