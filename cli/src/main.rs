//! The `meshctl` binary: servers, agents, and every client command, under Nomad's names.

// First, so that its macros apply to all other modules.
#[macro_use]
mod output;

mod acl;
mod action;
mod alloc;
mod args;
mod catalog;
mod client;
mod compat;
mod config;
mod deployment;
mod description;
mod dev;
mod dns;
#[cfg(test)]
mod docs;
mod doctor;
mod drain;
mod elements;
mod eval;
mod event;
mod exec;
mod files;
mod format;
mod hcl_format;
mod help;
mod intention;
mod job;
mod job_file;
mod json;
mod lock;
mod log;
mod maint;
mod namespace;
mod node;
mod notify;
mod operator;
mod plan;
mod pool;
mod quota;
mod region;
mod request;
mod route;
mod scaling;
mod scheduler;
mod serve;
mod service;
mod socket;
mod status;
mod store;
mod table;
mod tls;
mod top;
mod ui;
mod umask;
mod unbuilt;
mod variable_file;
mod volume;
mod watch;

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
    Job(job::Command),
    /// Show allocations, read their files and logs, run programs in them
    #[command(subcommand)]
    Alloc(alloc::Command),
    /// Follow, promote, pause and fail rollouts of new job versions
    #[command(subcommand)]
    Deployment(deployment::Command),
    /// Show the scaling limits of groups, and the policies for autoscalers
    #[command(subcommand)]
    Scaling(scaling::Command),
    /// Show nodes, drain them, and control whether they get new allocations
    #[command(subcommand)]
    Node(node::Command),
    /// Show evaluations
    #[command(subcommand)]
    Eval(eval::Command),
    /// Show which nodes and allocations use most of processors and memory
    Top(top::Options),
    /// Show services and their instances
    #[command(subcommand)]
    Service(service::Command),
    /// List services, nodes and datacenters as Consul's command does
    #[command(subcommand)]
    Catalog(catalog::Command),
    /// Show how this node forwards traffic: frontends, backends, shares, counters, drops
    Route(route::Options),
    /// Read and write keys
    #[command(subcommand)]
    Kv(store::KvCommand),
    /// Run a program while holding a lock that the cluster keeps
    Lock(lock::LockArguments),
    /// Wait for changes of services, nodes, checks or keys, and run a program at each
    Watch(watch::Options),
    /// Follow what changes in the cluster
    #[command(subcommand)]
    Event(event::Command),
    /// Ask this node's DNS for a name, and show why it answers so
    Dns(dns::Options),
    /// Take a service that registered itself on this node out of use for a while, and back
    Maint(maint::Options),
    /// Read and write variables, which are stored encrypted
    #[command(subcommand)]
    Var(store::VarCommand),
    /// Register, create and show volumes of storage plugins
    #[command(subcommand)]
    Volume(volume::Command),
    /// Show storage plugins
    #[command(subcommand)]
    Plugin(volume::PluginCommand),
    /// Manage namespaces, which separate the jobs of several teams
    #[command(subcommand)]
    Namespace(namespace::Command),
    /// Manage quotas, which limit the resources of namespaces
    #[command(subcommand)]
    Quota(quota::Command),
    /// Say which services may connect to which through the service mesh
    #[command(subcommand)]
    Intention(intention::Command),
    /// Link clusters as regions, so that each answers for the other
    #[command(subcommand)]
    Region(region::Command),
    /// Manage access to the API: tokens, policies and roles
    #[command(subcommand)]
    Acl(acl::Command),
    /// Create join tokens
    #[command(subcommand)]
    Token(operator::TokenCommand),
    /// Show and change the state of the servers
    #[command(subcommand)]
    Operator(operator::Command),
    /// Follow the log of a server or agent
    Monitor(operator::MonitorOptions),
    /// Delete what has ended
    #[command(subcommand)]
    System(operator::SystemCommand),
    /// Run a server, or list the servers
    #[command(subcommand)]
    Server(serve::ServerCommand),
    /// Run a node's agent, or remove what it created
    #[command(subcommand)]
    Agent(serve::AgentCommand),
    /// List jobs, or show the object that an id belongs to
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The id, or its first characters
        id: Option<String>,
    },
    /// Open the web interface
    Ui(ui::Options),
    /// Check configuration files
    #[command(subcommand)]
    Config(config::Command),
    /// Put job files and configurations into the usual layout
    Fmt(hcl_format::Options),
    /// Show which Nomad, Consul and fabio features work here, or check your files
    Compat(compat::Options),
    /// Check whether this machine can be a node, and say what to do about problems
    Doctor(doctor::Options),
    /// Run a server and an agent in one process on this machine, to try things out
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
    #[command(hide = true)]
    ExampleServer(dev::example_server::Options),
}

fn main() -> ExitCode {
    // Supervisors, task inits, a node's DNS server and its ingress run this same binary. They come first,
    // because some enter namespaces, which must happen before any thread exists.
    let hidden = drivers::hidden_main(std::env::args_os())
        .or_else(|| agent::hidden_main(std::env::args_os().collect::<Vec<_>>()))
        .or_else(help::completion::complete_if_requested);
    if let Some(code) = hidden {
        return code;
    }
    let arguments = args::normalise(std::env::args());
    if let Some(refusal) = unbuilt::refusal(&arguments) {
        eprintln!("{refusal}");
        return ExitCode::FAILURE;
    }
    end_with_the_reader();
    let is_plan = args::words(&arguments).take(2).eq(["job", "plan"]);
    let options = match Options::try_parse_from(&arguments) {
        Ok(options) => options,
        Err(said) => {
            let said = args::without_secrets(help::laid_out(said, &arguments));
            match unbuilt::flag(&said, &arguments) {
                Some(refusal) => eprintln!("{refusal}"),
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
fn end_with_the_reader() {
    let crash = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let text = panic.payload().downcast_ref::<String>().map_or("", String::as_str);
        if text.starts_with("failed printing to stdout") && text.contains("Broken pipe") {
            std::process::exit(0);
        }
        crash(panic);
    }));
}

fn run(options: Options) -> Result<ExitCode> {
    let endpoint = options.endpoint;
    if options.verbose {
        table::show_whole_ids();
    }
    options.template.as_deref().map_or(Ok(()), format::choose)?;
    if matches!(options.command, Command::Agent(_) | Command::Dev(_)) {
        umask::reset();
    }
    let done = |result: Result<()>| result.map(|()| ExitCode::SUCCESS);
    match options.command {
        Command::Job(command) => job::run(&endpoint, command),
        Command::Alloc(command) => alloc::run(&endpoint, command),
        Command::Deployment(command) => deployment::run(&endpoint, command),
        Command::Scaling(command) => scaling::run(&endpoint, command).map(|()| ExitCode::SUCCESS),
        Command::Node(command) => done(node::run(&endpoint, command)),
        Command::Eval(command) => done(eval::run(&endpoint, command)),
        Command::Top(options) => done(top::run(&endpoint, &options)),
        Command::Service(command) => done(service::run(&endpoint, command)),
        Command::Catalog(command) => done(catalog::run(&endpoint.of_catalog(), &command)),
        Command::Route(options) => done(route::run(&endpoint, &options)),
        Command::Kv(command) => done(store::kv(&endpoint.of_consul(), command)),
        Command::Lock(arguments) => lock::run(&endpoint.of_consul(), &arguments),
        Command::Watch(options) => done(watch::run(&endpoint.of_catalog(), &options)),
        Command::Event(command) => done(event::run(&endpoint, &command)),
        Command::Dns(options) => dns::run(&endpoint.of_catalog(), &options),
        Command::Maint(options) => done(maint::run(&endpoint.of_catalog(), &options)),
        Command::Var(command) => done(store::var(&endpoint, command)),
        Command::Volume(command) => done(volume::run(&endpoint, command)),
        Command::Plugin(command) => done(volume::run_plugin(&endpoint, command)),
        Command::Namespace(command) => done(namespace::run(&endpoint, command)),
        Command::Quota(command) => done(quota::run(&endpoint, command)),
        Command::Intention(command) => {
            let answer = intention::run(&endpoint, command)?;
            Ok(if answer { ExitCode::SUCCESS } else { ExitCode::FAILURE })
        }
        Command::Region(command) => done(region::run(&endpoint, command)),
        Command::Acl(command) => done(acl::run(&endpoint, command)),
        Command::Token(command) => done(operator::run_token(&endpoint, &command)),
        Command::Operator(command) => done(operator::run(&endpoint, command)),
        Command::Monitor(options) => done(operator::monitor(&endpoint, &options)),
        Command::System(command) => done(operator::run_system(&endpoint, &command)),
        Command::Server(command) => done(serve::server(&endpoint, command)),
        Command::Agent(command) => done(serve::agent(command)),
        Command::Status { json, id } => status::run(&endpoint, id, json),
        Command::Ui(options) => done(ui::run(&endpoint, &options)),
        Command::Config(command) => done(config::run(&command)),
        Command::Fmt(options) => hcl_format::run(&options),
        Command::Compat(options) => compat::run(&options),
        Command::Doctor(options) => doctor::run(&options),
        Command::Dev(options) => done(dev::run(&options)),
        Command::ExampleServer(options) => done(dev::example_server::run(options)),
        Command::Completion { shell } => done(help::completion::print_script(shell)),
        Command::Man { directory } => done(help::man::run(&directory)),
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
    fn no_flag_stands_for_two_things() {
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
    fn what_lists_or_shows_has_json() {
        let all = showing(&Options::command(), "");
        assert!(all.len() > 40, "{all:?}");
        let without: Vec<&str> = all.iter().filter(|(_, has_json)| !has_json).map(|(path, _)| path.as_str()).collect();
        assert_eq!(without, [" meshctl alloc fs"], "it has -H, as Nomad's");
    }

    #[test]
    fn what_scripts_say_to_nomad_is_understood() {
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
            let arguments = args::normalise(line.split(' ').map(str::to_owned));
            assert!(Options::try_parse_from(&arguments).is_ok(), "{line}");
            assert_eq!(unbuilt::refusal(&arguments), None);
        }
    }
}
