//! The command tree under the names `meshctl` and `nomad`, and its dispatch.

#[cfg(feature = "daemons")]
use crate::compat;
use crate::groups::{config, migrate, operator, server};
use crate::{help, version};
use anyhow::Result;
use clap::{Parser, Subcommand};
use cli_access::{acl, audit_log, namespace, quota, sso};
use cli_base::client::Endpoint;
use cli_base::{output, prompt, success};
use cli_cluster::{agent_info, image, monitor, node, status, system, token, top, ui};
#[cfg(feature = "daemons")]
use cli_daemon::dev;
#[cfg(feature = "daemons")]
use cli_daemon::tools::{doctor, host_dns};
use cli_services::store::{event, kv, lock, var, watch};
use cli_services::{address, catalog, dns, intention, maint, mesh, region, route, service};
use cli_workloads::{alloc, compose, deployment, eval, fmt, job, scaling, volume};
use std::path::PathBuf;
use std::process::ExitCode;

const ABOUT: &str = "Scheduler, service discovery and load balancer in one binary: replaces Nomad, Consul and fabio";

#[derive(Parser)]
#[command(name = "meshctl", version = version(), about = ABOUT, max_term_width = 100)]
pub struct Cli {
    #[command(flatten)]
    endpoint: Endpoint,
    /// Show full IDs
    #[arg(long, global = true, hide = true)]
    verbose: bool,
    /// The template for JSON output, written as `-t`
    #[arg(long, global = true, hide = true)]
    template: Option<String>,
    /// Answer yes to all questions
    #[arg(long, global = true, hide = true)]
    yes: bool,
    /// Ignored, for compatibility with Nomad: nothing is coloured
    #[arg(long, global = true, hide = true)]
    no_color: bool,
    /// Ignored, for compatibility with Nomad: nothing is coloured
    #[arg(long, global = true, hide = true)]
    force_color: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
pub enum Command {
    /// Run, inspect and stop jobs
    #[command(subcommand)]
    Job(job::Command),
    /// Inspect allocations, read their files and logs, and run commands in them
    #[command(subcommand)]
    Alloc(alloc::Command),
    /// Monitor, promote, pause and fail deployments
    #[command(subcommand)]
    Deployment(deployment::Command),
    /// Inspect scaling policies
    #[command(subcommand)]
    Scaling(scaling::Command),
    /// Inspect and drain nodes, and set their eligibility
    #[command(subcommand)]
    Node(node::Command),
    /// Show and delete evaluations
    #[command(subcommand)]
    Eval(eval::Command),
    /// Show CPU and memory usage of nodes and allocations
    Top(top::Options),
    /// Show services and their instances
    #[command(subcommand)]
    Service(service::Command),
    /// List services, nodes and datacenters, like `consul catalog`
    #[command(subcommand)]
    Catalog(catalog::Command),
    /// Show the routes of the cluster or of one node, with rates, errors and latency
    Route(route::Options),
    /// Read and write the KV store
    #[command(subcommand)]
    Kv(kv::Command),
    /// Run a command while holding a distributed lock
    Lock(lock::Options),
    /// Watch services, nodes, checks or keys, and run a handler at each change
    Watch(watch::Options),
    /// Stream cluster events
    #[command(subcommand)]
    Event(event::Command),
    /// Query this node's DNS server and explain the answer
    Dns(dns::Options),
    /// Enable or disable maintenance mode for this node or one of its services
    Maint(maint::Options),
    /// Read and write variables, which are stored encrypted
    #[command(subcommand)]
    Var(var::Command),
    /// Manage, back up and move volumes
    #[command(subcommand)]
    Volume(volume::Command),
    /// Inspect CSI plugins
    #[command(subcommand)]
    Plugin(volume::PluginCommand),
    /// Manage namespaces, which separate the jobs of several teams
    #[command(subcommand)]
    Namespace(namespace::Command),
    /// Manage quotas, which limit the resources of namespaces
    #[command(subcommand)]
    Quota(quota::Command),
    /// Give services and the ingress addresses that survive the loss of a node
    #[command(subcommand)]
    Address(address::Command),
    /// Switch mutual TLS between services on and off, and audit intentions
    #[command(subcommand)]
    Mesh(mesh::Command),
    /// Manage intentions, which authorize service mesh connections
    #[command(subcommand)]
    Intention(intention::Command),
    /// Link clusters as federated regions
    #[command(subcommand)]
    Region(region::Command),
    /// Manage access to the API: tokens, policies and roles
    #[command(subcommand)]
    Acl(acl::Command),
    /// Search the audit log for who did what, and verify it
    Audit(audit_log::Options),
    /// Sign in through an auth method, and keep the token for other commands
    Login(sso::login::Options),
    /// Delete the token of a login
    Logout,
    /// Create, list and revoke join tokens
    #[command(subcommand)]
    Token(token::Command),
    /// Administer the servers: Raft, autopilot, snapshots, CA and scheduler
    #[command(subcommand)]
    Operator(operator::Command),
    /// Stream the log of a server or agent
    Monitor(monitor::Options),
    /// Push container images to the cluster, and manage those of a node
    #[command(subcommand)]
    Image(image::Command),
    /// Run the application of a Compose file
    Compose(compose::Options),
    /// Let programs on this machine reach a port of one instance
    PortForward(alloc::port_forward::Options),
    /// Run garbage collection
    #[command(subcommand)]
    System(system::Command),
    /// Run a server, or list the servers
    #[command(subcommand)]
    Server(server::Command),
    /// Run a node's agent, or clean up after one
    #[cfg(feature = "daemons")]
    #[command(subcommand)]
    Agent(cli_daemon::AgentCommand),
    /// Show the statistics of a server or agent
    AgentInfo {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// List jobs, or show the object that an id belongs to
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The ID or a prefix of it
        id: Option<String>,
    },
    /// Open the web interface
    Ui(ui::Options),
    /// Manage the service mesh's config entries, and check configuration files
    #[command(subcommand)]
    Config(config::Command),
    /// Move from Nomad, Consul and fabio: translate their configuration and copy their data
    #[command(subcommand)]
    Migrate(migrate::Command),
    /// Format job files and configuration files
    Fmt(fmt::Options),
    /// Show which Nomad, Consul and fabio features are supported, or check files
    #[cfg(feature = "daemons")]
    Compat(compat::Options),
    /// Check whether this machine can be a node, and recommend fixes
    #[cfg(feature = "daemons")]
    Doctor(doctor::Options),
    /// Let this machine's own programs resolve the cluster's names
    #[cfg(feature = "daemons")]
    #[command(subcommand)]
    HostDns(host_dns::Command),
    /// Run a single-machine development cluster
    #[cfg(feature = "daemons")]
    Dev(dev::Options),
    /// Print a shell completion script
    #[command(after_help = "To use it in the current shell:\n  \
        bash, zsh:  source <(meshctl completion bash)    # or zsh, after compinit\n  \
        fish:       meshctl completion fish | source")]
    Completion {
        /// The shell to print the script for
        shell: help::completion::Shell,
    },
    /// Print the version and the commit
    Version,
    /// Write the manual pages
    #[command(hide = true)]
    Man {
        /// The directory to write them to; created if it is missing
        directory: PathBuf,
    },
    /// Run the web server of the example jobs
    #[cfg(feature = "daemons")]
    #[command(hide = true)]
    ExampleServer(dev::example_server::Options),
}

pub fn run(cli: Cli) -> Result<ExitCode> {
    let endpoint = cli.endpoint;
    if cli.verbose {
        output::show_full_ids();
    }
    if cli.yes {
        prompt::assume_yes();
    }
    cli.template.as_deref().map_or(Ok(()), output::go_template::set_template)?;
    #[cfg(feature = "daemons")]
    if matches!(cli.command, Command::Agent(_) | Command::Dev(_)) {
        cli_daemon::umask::reset();
    }
    match cli.command {
        Command::Job(command) => job::run(&endpoint, command),
        Command::Alloc(command) => alloc::run(&endpoint, command),
        Command::Deployment(command) => deployment::run(&endpoint, command),
        Command::Scaling(command) => success(scaling::run(&endpoint, command)),
        Command::Node(command) => success(node::run(&endpoint, command)),
        Command::Eval(command) => eval::run(&endpoint, command),
        Command::Top(options) => success(top::run(&endpoint, &options)),
        Command::Service(command) => success(service::run(&endpoint, command)),
        Command::Catalog(command) => success(catalog::run(&endpoint.for_consul_api(), &command)),
        Command::Route(options) => success(route::run(&endpoint, &options)),
        Command::Kv(command) => success(kv::run(&endpoint.for_kv(), command)),
        Command::Lock(options) => lock::run(&endpoint.for_kv(), &options),
        Command::Watch(options) => success(watch::run(&endpoint.for_consul_api(), &options)),
        Command::Event(command) => success(event::run(&endpoint, &command)),
        Command::Dns(options) => dns::run(&endpoint.for_consul_api(), &options),
        Command::Maint(options) => success(maint::run(&endpoint.for_consul_api(), &options)),
        Command::Var(command) => var::run(&endpoint, command),
        Command::Volume(command) => success(volume::run(&endpoint, command)),
        Command::Plugin(command) => success(volume::run_plugin(&endpoint, command)),
        Command::Namespace(command) => success(namespace::run(&endpoint, command)),
        Command::Quota(command) => success(quota::run(&endpoint, command)),
        Command::Mesh(command) => success(mesh::run(&endpoint, command)),
        Command::Address(command) => success(address::run(&endpoint, command)),
        Command::Intention(command) => intention::run(&endpoint, command),
        Command::Region(command) => success(region::run(&endpoint, command)),
        Command::Audit(options) => audit_log::run(&endpoint, &options),
        Command::Acl(command) => acl::run(&endpoint, command),
        Command::Login(options) => success(sso::login::log_in(&endpoint, &options)),
        Command::Logout => success(sso::login::log_out(&endpoint)),
        Command::Token(command) => success(token::run(&endpoint, &command)),
        Command::Operator(command) => success(operator::run(&endpoint, command)),
        Command::Monitor(options) => success(monitor::run(&endpoint, &options)),
        Command::Compose(options) => compose::run(&endpoint, options),
        Command::PortForward(options) => success(alloc::port_forward::run(&endpoint, &options)),
        Command::Image(command) => success(image::run(&endpoint, &command)),
        Command::System(command) => success(system::run(&endpoint, &command)),
        Command::Server(command) => success(server::run(&endpoint, command)),
        #[cfg(feature = "daemons")]
        Command::Agent(command) => success(cli_daemon::agent(command)),
        Command::AgentInfo { json } => success(agent_info::run(&endpoint, json)),
        Command::Status { json, id } => success(status::run(&endpoint, id, json)),
        Command::Ui(options) => success(ui::run(&endpoint, &options)),
        Command::Config(command) => success(config::run(&endpoint, command)),
        Command::Migrate(command) => migrate::run(&endpoint, &command),
        Command::Fmt(options) => fmt::run(&options),
        #[cfg(feature = "daemons")]
        Command::Compat(options) => compat::run(&options),
        #[cfg(feature = "daemons")]
        Command::Doctor(options) => doctor::run(&options),
        #[cfg(feature = "daemons")]
        Command::HostDns(command) => success(host_dns::run(&command)),
        #[cfg(feature = "daemons")]
        Command::Dev(options) => success(dev::run(&options)),
        #[cfg(feature = "daemons")]
        Command::ExampleServer(options) => success(dev::example_server::run(options)),
        Command::Completion { shell } => success(help::completion::print_script(shell)),
        Command::Man { directory } => success(help::man::run(&directory)),
        Command::Version => {
            println!("meshctl v{}", version());
            Ok(ExitCode::SUCCESS)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{args, unsupported};
    use clap::CommandFactory;

    #[test]
    fn the_command_tree_is_consistent() {
        Cli::command().debug_assert();
    }

    /// The commands that list or show something, with whether they have `-json`.
    fn showing(command: &clap::Command, path: &str) -> Vec<(String, bool)> {
        let path = format!("{path} {}", command.get_name());
        if command.has_subcommands() {
            return command.get_subcommands().flat_map(|inner| showing(inner, &path)).collect();
        }
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        let shows = ["List ", "Show "].iter().any(|verb| about.starts_with(verb));
        let has_json = command.get_arguments().any(|argument| argument.get_id() == "json");
        if shows { vec![(path, has_json)] } else { Vec::new() }
    }

    #[test]
    fn list_and_show_commands_accept_json() {
        let all = showing(&Cli::command(), "");
        assert!(all.len() > 40, "{all:?}");
        let without: Vec<&str> = all.iter().filter(|(_, has_json)| !has_json).map(|(path, _)| path.as_str()).collect();
        assert_eq!(without, [" meshctl alloc fs"], "it has -H, as Nomad's");
    }

    #[test]
    fn nomad_and_consul_command_lines_parse() {
        for line in [
            "meshctl run -verbose -json x.json",
            "meshctl run -hcl2-strict=false -var-file all.hcl x.hcl",
            "meshctl run -eval-priority 80 x.hcl",
            "meshctl stop -yes -purge web",
            "meshctl job status -verbose web",
            "meshctl job allocs -json web",
            "meshctl job deployments -latest -json web",
            "meshctl deployment status -monitor 1a2b",
            "meshctl alloc stop -detach 1a2b",
            "meshctl logs -f 1a2b",
            "meshctl node status -t {{.ID}} 5e6f",
            "meshctl node drain -enable -yes 5e6f",
            "meshctl alloc status -verbose 1a2b",
            "meshctl job status -stale web",
            "meshctl job status -no-color web",
            "meshctl operator snapshot save -stale a.snap",
            "meshctl job status -short web",
            "meshctl job status -evals -all-allocs web",
            "meshctl job plan -diff=false web.hcl",
            "meshctl node status -allocs",
            "meshctl node status -filter x==y",
            "meshctl node status -short 5e6f",
            "meshctl alloc status -short 1a2b",
            "meshctl alloc status -stats 1a2b",
            "meshctl operator api -X POST -H a:b -d {} /v1/jobs",
            "meshctl var put -in=hcl -force -",
            "meshctl var get -out=go-template -template {{.Path}} app/db",
            "meshctl action -job web -group g -task t -t=false flush-cache",
            "meshctl fmt -check -list=false -recursive .",
            "meshctl maint -enable -service web -reason upgrade",
            "meshctl kv get -keys -separator= app/",
            "meshctl kv put -cas -modify-index=844 app/limit 5",
            "meshctl kv put -modify-index=844 -cas app/limit 5",
            "meshctl kv put -cas=844 app/limit 5",
            "meshctl kv delete -cas -modify-index 844 app/limit",
            "meshctl kv get -http-addr 127.0.0.1:8500 -base64 app/limit",
            "meshctl kv put -base64 app/limit NQ==",
            "meshctl kv import -prefix app -",
            "meshctl catalog services -tags",
            "meshctl catalog nodes -service web",
            "meshctl lock -try 10s -monitor-retry 3 -shell=false app ls -l",
            "meshctl watch -type=service -service web -shell=false ls -l",
            "meshctl watch -type=key -key app/limit",
            "meshctl watch -type=service -service=web -passingonly -tag=a -tag=b",
            "meshctl watch -type=checks -state=critical",
            "meshctl stop -global -yes web",
            "meshctl job allocs -all web",
            "meshctl job deployments -all web",
            "meshctl job init -short",
            "meshctl eval list -job web -status blocked",
            "meshctl alloc status -json",
            "meshctl server members -detailed",
            "meshctl job start -detach web",
            "meshctl volume status -type csi",
            "meshctl plugin status -type=csi ebs",
            "meshctl acl bootstrap secret.txt",
            "meshctl var get -out=hcl app/db",
            "meshctl job restart -batch-size=25% -batch-wait=ask -group a -group b -on-error=fail -yes web",
            "meshctl job tag apply -name golden -version 0 web",
            "meshctl job history -p -diff-tag golden web",
            "meshctl job revert -vault-token x web golden",
            "meshctl eval delete -filter x==y -yes",
            "meshctl node-status -quiet -per-page 2",
            "meshctl operator root keyring rotate -full",
            "meshctl var lock -ttl 20s -shell=false app/leader ls -lah",
            "meshctl operator debug -duration=5s -interval=5s -log-level=TRACE -stale=true -event-topic=all",
            "meshctl var put -out=none app/db a=b",
            "meshctl compose -f run -p shop exec -it -u root -e A=1 db psql -U postgres -tA --help",
            "meshctl compose run --rm -T --entrypoint sh web -c ls",
            "meshctl compose up -d --no-deps --force-recreate --pull always --separate-networks=false web",
            "meshctl compose stop -t 5 web",
            "meshctl compose build --no-cache --build-arg A=1",
            "meshctl port-forward db 15432:5432",
            "meshctl var put -out=go-template -template {{.Path}} app/db a=b",
        ] {
            let arguments = args::normalize(line.split(' ').map(str::to_owned));
            assert!(Cli::try_parse_from(&arguments).is_ok(), "{line}");
            assert_eq!(unsupported::command_error(&arguments), None);
        }
    }
}
