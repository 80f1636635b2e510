//! The `meshctl` binary: servers, agents, and every client command, under Nomad's names.

// First, so that its macros apply to all other modules.
#[macro_use]
mod output;

mod client;
mod commands;
mod daemon;

use anyhow::Result;
use clap::{Parser, Subcommand};
use client::Endpoint;
use std::path::PathBuf;
use std::process::ExitCode;

const ABOUT: &str = "Scheduler, service discovery and load balancer in one binary: replaces Nomad, Consul and fabio";

/// The version, followed by the commit if the build knew it.
fn version() -> String {
    format!("{}{}", model::VERSION, env!("MESHCTL_VERSION_SUFFIX"))
}

#[derive(Parser)]
#[command(name = "meshctl", version = version(), about = ABOUT, max_term_width = 100)]
struct Options {
    #[command(flatten)]
    endpoint: Endpoint,
    /// Show full ids
    #[arg(long, global = true, hide = true)]
    verbose: bool,
    /// The template for JSON output, written as `-t`
    #[arg(long, global = true, hide = true)]
    template: Option<String>,
    /// Ignored, for scripts written for Nomad: this command asks no questions
    #[arg(long, global = true, hide = true)]
    yes: bool,
    /// Ignored, for scripts written for Nomad: nothing is coloured
    #[arg(long, global = true, hide = true)]
    no_color: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Register, show and stop jobs
    #[command(subcommand)]
    Job(commands::workloads::job::Command),
    /// Show allocations, read their files and logs, run programs in them
    #[command(subcommand)]
    Alloc(commands::workloads::alloc::Command),
    /// Follow, promote, pause and fail rollouts of new job versions
    #[command(subcommand)]
    Deployment(commands::workloads::deployment::Command),
    /// Show the scaling limits of groups, and the policies for autoscalers
    #[command(subcommand)]
    Scaling(commands::workloads::scaling::Command),
    /// Show nodes, drain them, and control whether they get new allocations
    #[command(subcommand)]
    Node(commands::cluster::node::Command),
    /// Show evaluations
    #[command(subcommand)]
    Eval(commands::workloads::eval::Command),
    /// Show which nodes and allocations use most of processors and memory
    Top(commands::cluster::top::Options),
    /// Show services and their instances
    #[command(subcommand)]
    Service(commands::services::service::Command),
    /// List services, nodes and datacenters as Consul's command does
    #[command(subcommand)]
    Catalog(commands::services::catalog::Command),
    /// Show how this node forwards traffic: frontends, backends, shares, counters, drops
    Route(commands::services::route::Options),
    /// Read and write keys
    #[command(subcommand)]
    Kv(commands::store::kv::KvCommand),
    /// Run a program while holding a lock that the cluster keeps
    Lock(commands::store::lock::Options),
    /// Wait for changes of services, nodes, checks or keys, and run a program at each
    Watch(commands::store::watch::Options),
    /// Follow what changes in the cluster
    #[command(subcommand)]
    Event(commands::store::event::Command),
    /// Ask this node's DNS for a name, and show why it answers so
    Dns(commands::services::dns::Options),
    /// Take a service that registered itself on this node out of use for a while, and back
    Maint(commands::services::maint::Options),
    /// Read and write variables, which are stored encrypted
    #[command(subcommand)]
    Var(commands::store::kv::VarCommand),
    /// Register, create and show volumes of storage plugins
    #[command(subcommand)]
    Volume(commands::workloads::volume::Command),
    /// Show storage plugins
    #[command(subcommand)]
    Plugin(commands::workloads::volume::PluginCommand),
    /// Manage namespaces, which separate the jobs of several teams
    #[command(subcommand)]
    Namespace(commands::access::namespace::Command),
    /// Manage quotas, which limit the resources of namespaces
    #[command(subcommand)]
    Quota(commands::access::quota::Command),
    /// Say which services may connect to which through the service mesh
    #[command(subcommand)]
    Intention(commands::services::intention::Command),
    /// Link clusters as regions, so that each answers for the other
    #[command(subcommand)]
    Region(commands::cluster::region::Command),
    /// Manage access to the API: tokens, policies and roles
    #[command(subcommand)]
    Acl(commands::access::acl::Command),
    /// Create join tokens
    #[command(subcommand)]
    Token(commands::cluster::operator::TokenCommand),
    /// Show and change the state of the servers
    #[command(subcommand)]
    Operator(commands::cluster::operator::Command),
    /// Follow the log of a server or agent
    Monitor(commands::cluster::operator::MonitorOptions),
    /// Delete what has ended
    #[command(subcommand)]
    System(commands::cluster::operator::SystemCommand),
    /// Run a server, or list the servers
    #[command(subcommand)]
    Server(daemon::ServerCommand),
    /// Run a node's agent, or remove what it created
    #[command(subcommand)]
    Agent(daemon::AgentCommand),
    /// List jobs, or show the object that an id belongs to
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The id, or its first characters
        id: Option<String>,
    },
    /// Open the web interface
    Ui(commands::cluster::ui::Options),
    /// Check configuration files
    #[command(subcommand)]
    Config(daemon::config_files::Command),
    /// Put job files and configurations into the usual layout
    Fmt(commands::tools::fmt::Options),
    /// Show which Nomad, Consul and fabio features work here, or check your files
    Compat(commands::tools::compat::Options),
    /// Check whether this machine can be a node, and say what to do about problems
    Doctor(commands::tools::doctor::Options),
    /// Run a server and an agent in one process on this machine, to try things out
    Dev(daemon::dev::Options),
    /// Print a shell completion script
    #[command(after_help = "To use it in the current shell:\n  \
        bash, zsh:  source <(meshctl completion bash)    # or zsh, after compinit\n  \
        fish:       meshctl completion fish | source")]
    Completion {
        /// The shell to print the script for
        shell: commands::help::completion::Shell,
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
    #[command(hide = true)]
    ExampleServer(daemon::dev::example_server::Options),
}

fn main() -> ExitCode {
    // Supervisors, task inits, a node's DNS server and its ingress run this same binary. They come first,
    // because some enter namespaces, which must happen before any thread exists.
    let hidden = drivers::hidden_main(std::env::args_os())
        .or_else(|| agent::hidden_main(std::env::args_os().collect::<Vec<_>>()))
        .or_else(commands::help::completion::complete_if_requested);
    if let Some(code) = hidden {
        return code;
    }
    let arguments = commands::args::normalize(std::env::args());
    if let Some(message) = commands::unsupported::command_error(&arguments) {
        eprintln!("{message}");
        return ExitCode::FAILURE;
    }
    exit_quietly_on_broken_pipe();
    let is_plan = commands::args::positionals(&arguments).take(2).eq(["job", "plan"]);
    let options = match Options::try_parse_from(&arguments) {
        Ok(options) => options,
        Err(said) => {
            let said = commands::args::redact_secrets(commands::help::with_grouped_help(said, &arguments));
            match commands::unsupported::flag_error(&said, &arguments) {
                Some(message) => eprintln!("{message}"),
                None => drop(said.print()),
            }
            // Usage errors must not look like outcomes: `job run` exits with 2 for one, and `job plan` with 1.
            return if !said.use_stderr() { ExitCode::SUCCESS } else { ExitCode::from(if is_plan { 255 } else { 1 }) };
        }
    };
    match run(options) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("Error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Ends quietly when the output's reader has gone, as in `meshctl node status | head`.
fn exit_quietly_on_broken_pipe() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let text = panic.payload().downcast_ref::<String>().map_or("", String::as_str);
        if text.starts_with("failed printing to stdout") && text.contains("Broken pipe") {
            std::process::exit(0);
        }
        default_hook(panic);
    }));
}

fn run(options: Options) -> Result<ExitCode> {
    let endpoint = options.endpoint;
    if options.verbose {
        output::table::show_full_ids();
    }
    options.template.as_deref().map_or(Ok(()), output::go_template::set_template)?;
    if matches!(options.command, Command::Agent(_) | Command::Dev(_)) {
        daemon::umask::reset();
    }
    let done = |result: Result<()>| result.map(|()| ExitCode::SUCCESS);
    match options.command {
        Command::Job(command) => commands::workloads::job::run(&endpoint, command),
        Command::Alloc(command) => commands::workloads::alloc::run(&endpoint, command),
        Command::Deployment(command) => commands::workloads::deployment::run(&endpoint, command),
        Command::Scaling(command) => commands::workloads::scaling::run(&endpoint, command).map(|()| ExitCode::SUCCESS),
        Command::Node(command) => done(commands::cluster::node::run(&endpoint, command)),
        Command::Eval(command) => done(commands::workloads::eval::run(&endpoint, command)),
        Command::Top(options) => done(commands::cluster::top::run(&endpoint, &options)),
        Command::Service(command) => done(commands::services::service::run(&endpoint, command)),
        Command::Catalog(command) => done(commands::services::catalog::run(&endpoint.for_consul_api(), &command)),
        Command::Route(options) => done(commands::services::route::run(&endpoint, &options)),
        Command::Kv(command) => done(commands::store::kv::kv(&endpoint.for_kv(), command)),
        Command::Lock(arguments) => commands::store::lock::run(&endpoint.for_kv(), &arguments),
        Command::Watch(options) => done(commands::store::watch::run(&endpoint.for_consul_api(), &options)),
        Command::Event(command) => done(commands::store::event::run(&endpoint, &command)),
        Command::Dns(options) => commands::services::dns::run(&endpoint.for_consul_api(), &options),
        Command::Maint(options) => done(commands::services::maint::run(&endpoint.for_consul_api(), &options)),
        Command::Var(command) => done(commands::store::kv::var(&endpoint, command)),
        Command::Volume(command) => done(commands::workloads::volume::run(&endpoint, command)),
        Command::Plugin(command) => done(commands::workloads::volume::run_plugin(&endpoint, command)),
        Command::Namespace(command) => done(commands::access::namespace::run(&endpoint, command)),
        Command::Quota(command) => done(commands::access::quota::run(&endpoint, command)),
        Command::Intention(command) => {
            let answer = commands::services::intention::run(&endpoint, command)?;
            Ok(if answer { ExitCode::SUCCESS } else { ExitCode::FAILURE })
        }
        Command::Region(command) => done(commands::cluster::region::run(&endpoint, command)),
        Command::Acl(command) => done(commands::access::acl::run(&endpoint, command)),
        Command::Token(command) => done(commands::cluster::operator::run_token(&endpoint, &command)),
        Command::Operator(command) => done(commands::cluster::operator::run(&endpoint, command)),
        Command::Monitor(options) => done(commands::cluster::operator::monitor(&endpoint, &options)),
        Command::System(command) => done(commands::cluster::operator::run_system(&endpoint, &command)),
        Command::Server(command) => done(daemon::server(&endpoint, command)),
        Command::Agent(command) => done(daemon::agent(command)),
        Command::Status { json, id } => commands::cluster::status::run(&endpoint, id, json),
        Command::Ui(options) => done(commands::cluster::ui::run(&endpoint, &options)),
        Command::Config(command) => done(daemon::config_files::run(&command)),
        Command::Fmt(options) => commands::tools::fmt::run(&options),
        Command::Compat(options) => commands::tools::compat::run(&options),
        Command::Doctor(options) => commands::tools::doctor::run(&options),
        Command::Dev(options) => done(daemon::dev::run(&options)),
        Command::ExampleServer(options) => done(daemon::dev::example_server::run(options)),
        Command::Completion { shell } => done(commands::help::completion::print_script(shell)),
        Command::Man { directory } => done(commands::help::man::run(&directory)),
        Command::Version => {
            println!("meshctl v{}", version());
            Ok(ExitCode::SUCCESS)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_tree_is_consistent() {
        Options::command().debug_assert();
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
        let all = showing(&Options::command(), "");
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
            "meshctl var put -out=none app/db a=b",
            "meshctl var put -out=go-template -template {{.Path}} app/db a=b",
        ] {
            let arguments = crate::commands::args::normalize(line.split(' ').map(str::to_owned));
            assert!(Options::try_parse_from(&arguments).is_ok(), "{line}");
            assert_eq!(crate::commands::unsupported::command_error(&arguments), None);
        }
    }
}
