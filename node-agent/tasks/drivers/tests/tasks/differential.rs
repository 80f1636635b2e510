//! Runs the same image with the same job under Docker and the built-in runtime, and compares what the process sees.

use crate::common::{Bench, plugin, task};
use crate::containers::{Pairs, map, text, texts};
use crate::engines::{self, IMAGE};
use drivers::{Docker, DockerOptions, Driver, ImageData, ImageVolumes};
use model::{ConfigValue, Plugin, Task};
use serde_json::json;
use std::fs;
use std::process::Command;
use test_images::{Image, Layer, programs};

/// The image's name in Docker, whose [`IMAGE`] other tests use.
const IN_DOCKER: &str = "localhost/differential:1";

/// `cap_net_bind_service+ep`
const FILE_CAPABILITY: [u8; 20] = [1, 0, 0, 2, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

const FILES: &str = r#"
find /t /volume | sort | while read path; do stat -c '%N %F %a %u:%g' $path; done
find /t /volume -type f | sort | xargs stat -c '%n %h %s %Y'
find /volume ! -type d | sort | xargs stat -c '%n %Y'
find /t /volume -type f | sort | xargs cat | md5sum
stat -c '%N %F %a %s' /.dockerenv /etc/mtab
test $(stat -c %i /t/linked) = $(stat -c %i /t/links/second) && echo same inode
/usr/sbin/getcap -r /t /volume | sort
stat -c '%n %a %u:%g' / /tmp /volume /volume/seed /dev/shm /dev/null /etc/hosts
ls /dev | tr '\n' ' '
"#;

const PROCESS: &str = r#"
echo "pid $$, arguments $0 $*"; id; pwd; umask; hostname
env | grep -v '^NOMAD_\|^HOSTNAME=' | sort
grep -E '^(Cap(Prm|Eff|Bnd|Amb)|NoNewPrivs|Seccomp|SigBlk|SigIgn):' /proc/self/status
/t/capable/grep CapEff /proc/self/status
/t/setuid-id -u
linux32 uname -m
ls /proc/self/fd | tr '\n' ' '
for path in /x /volume/x /scratch/x /tmp/x /alloc/x /local/x /secrets/x /etc/hosts /proc/sys/kernel/shmmax; do
  (echo 1 > $path) 2>/dev/null && echo "$path is writable"
done
cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes 2>/dev/null
cat /proc/sys/kernel/shmmax /proc/sys/net/ipv4/ip_default_ttl /shared/file /etc/app.conf 2>/dev/null
df -k /dev/shm /scratch 2>/dev/null | awk '{ print $2, $6 }'
stat -c '%n %F %t:%T' /dev/other 2>/dev/null
ls /sys/class/net | grep -c '^lo$'
true
"#;

/// What a privileged container, or one with the node's namespaces, has beyond others.
const REACH: &str = r#"
grep -E '^(CapEff|NoNewPrivs|Seccomp):' /proc/self/status
for name in pid ipc uts user; do
  test $(readlink /proc/self/ns/$name) = $(echo $NODE_NAMESPACES | tr ' ' '\n' | grep ^$name) && echo "$name is the node's"
done
mkdir /tmp/m; mount -t tmpfs none /tmp/m 2>/dev/null && echo may mount
mknod /tmp/m/kmsg c 1 11 2>/dev/null && (exec 3</tmp/m/kmsg) 2>/dev/null && echo may open devices
stat -c '%n %F %t:%T' /dev/kmsg /proc/kcore 2>/dev/null
awk '$2 == "/sys" || $2 == "/proc/sys" { print $2, substr($4, 1, 2) }' /proc/mounts
"#;

/// Creating a device file needs a container without a user namespace.
const DEVICES: &str = r#"
touch /dev/null && chmod 660 /dev/full && rm /dev/random && echo the standard devices are its own
cp /bin/busybox /dev/true && /dev/true && echo may run programs in /dev
mknod /tmp/null c 1 3 && echo x > /tmp/null && echo may create a standard device
mknod /tmp/kmsg c 1 11 && echo may create another
(exec 3</tmp/kmsg) 2>/dev/null || echo but not open it
"#;

const STREAMS: &str = r#"
for stream in 0 1 2; do test -t $stream && echo "$stream is a terminal"; done
echo "TERM=$TERM"; (exec 3</dev/tty) 2>/dev/null && echo it controls the session
(exec 3</dev/stdin) && echo it can open its input
exec 4<&0; (cat <&4; touch /tmp/ended) & sleep 1; ls /tmp
"#;

const BELOW_MOUNT: &str = "stat -c '%n %a %u:%g' /covered/volume /covered/volume/*";

const NAMES: &str = "echo $HOSTNAME; cat /etc/hostname; grep other /etc/hosts | awk '{ print $1, $2 }'; \
                     grep -v '^#' /etc/resolv.conf | sort; ulimit -Sn; ulimit -Hn";

fn image() -> Image {
    let own = |name| fs::read_link(format!("/proc/self/ns/{name}")).expect("exists").display().to_string();
    let node_namespaces = format!("NODE_NAMESPACES={}", ["pid", "ipc", "uts", "user"].map(own).join(" "));
    let config = json!({
        "Entrypoint": ["/bin/sh", "-c"],
        "Cmd": [PROCESS, "default", "two words"],
        "Env": ["PATH=/bin", "HOME=", "FROM_IMAGE=a=b", "GREETING=replaced by the task", node_namespaces],
        "workingdir": "/made/on/demand",
        "User": "web",
        "Volumes": { "/volume": {}, "/covered/volume": {} },
    });
    let lower = Layer::default()
        .program("/usr/sbin/getcap")
        .program("/usr/bin/id")
        .dir("t", 0o755)
        .file("t/setuid-id", 0o4755, fs::read("/usr/bin/id").expect("is installed"))
        .dir("t/omitted", 0o1777)
        .file("t/deleted", 0o644, "x")
        .file("t/deleted-dir/file", 0o644, "x")
        .file("t/opaque/old", 0o644, "x")
        .file("t/becomes-dir", 0o644, "x")
        .file("t/becomes-file/file", 0o644, "x")
        .file("t/merged/lower", 0o644, "x")
        .owner(33, 34)
        .dir("covered/volume", 0o770)
        .file("covered/volume/seed", 0o644, "seed")
        .dir("volume", 0o750)
        .file("volume/seed", 0o600, "seed")
        .hard_link("volume/same", 0o600, "volume/seed")
        .dir("volume/inner", 0o2770)
        .symlink("volume/inner/link", "../seed")
        .fifo("volume/fifo")
        .xattr("security.capability", &FILE_CAPABILITY)
        .file("volume/capable", 0o755, "x");
    let upper = Layer::default()
        .dir("t", 0o755)
        .file("t/omitted/file", 0o644, "x")
        .file("t/.wh.deleted", 0, "")
        .file("t/.wh.deleted-dir", 0, "")
        .dir("t/opaque", 0o755)
        .file("t/opaque/.wh..wh..opq", 0, "")
        .file("t/opaque/new", 0o644, "new")
        .dir("t/becomes-dir", 0o1777)
        .file("t/becomes-file", 0o644, "file")
        .dir("t/capable", 0o755)
        .xattr("security.capability", &FILE_CAPABILITY)
        .file("t/capable/grep", 0o755, fs::read("/bin/busybox").expect("is installed"))
        .owner(1000, 70_000)
        .dir("t/merged", 0o2775)
        .file("t/merged/set-user-id", 0o4711, "x")
        .file("t/linked", 0o644, "linked")
        .dir("t/links", 0o755)
        .hard_link("t/links/second", 0o644, "t/linked")
        .symlink("t/links/dangling", "../nowhere")
        .file(&format!("t/{}", "long".repeat(40)), 0o644, "")
        .fifo("t/fifo");
    programs::busybox(config).layer(lower).layer(upper)
}

fn allow(options: &mut DockerOptions) {
    options.allow_privileged = true;
    options.volumes = true;
}

async fn output(bench: &Bench, driver: &dyn Driver, image: &str, user: Option<&str>, pairs: &Pairs<'_>) -> String {
    let dirs = bench.dirs();
    dirs.create().expect("makes");
    fs::write(dirs.local.join("app.conf"), "from the task's directory\n").expect("writes");
    fs::write(dirs.alloc.join("data/file"), "from the allocation's directory\n").expect("writes");
    let hostname = if pairs.iter().any(|(key, _)| *key == "uts_mode") { "" } else { "box" };
    let pairs =
        [&[("image", text(image)), ("hostname", text(hostname)), ("network_mode", text("none"))], &pairs[..]].concat();
    let wanted = Task { user: user.map(str::to_owned), ..task(plugin(Plugin::Docker, &pairs)) };
    let handle = bench.start(&bench.prepare(driver, wanted).expect("prepares")).await;
    let status = handle.wait().await.expect("waits");
    assert!(status.success(), "{status}: {}", bench.log("stderr", 0));
    handle.forget().await.expect("forgets");
    bench.log("stdout", 0)
}

fn cases() -> Vec<(&'static str, Option<&'static str>, Pairs<'static>)> {
    let scratch = map(&[
        ("type", text("tmpfs")),
        ("target", text("/scratch")),
        ("tmpfs_options", map(&[("size", ConfigValue::Integer(4 << 20))])),
    ]);
    let options = vec![
        ("args", texts(&[PROCESS, "own"])),
        ("work_dir", text("/t")),
        ("readonly_rootfs", ConfigValue::Bool(true)),
        ("shm_size", ConfigValue::Integer(8 << 20)),
        ("mount", scratch),
        ("volumes", texts(&["local/app.conf:/etc/app.conf:ro", "../alloc/data:/shared", "/dev/null:/shared/file"])),
        ("devices", map(&[("host_path", text("/dev/zero")), ("container_path", text("/dev/other"))])),
        ("sysctl", map(&[("kernel.shmmax", text("12345678")), ("net.ipv4.ip_default_ttl", text("33"))])),
        ("cap_add", texts(&["net_admin"])),
        ("cap_drop", texts(&["chown"])),
    ];
    let names = vec![
        ("entrypoint", texts(&["sh", "-c", NAMES])),
        ("extra_hosts", texts(&["other:10.9.8.7"])),
        ("dns_servers", texts(&["10.9.8.53"])),
        ("dns_search_domains", texts(&["searched.example"])),
        ("dns_options", texts(&["ndots:2"])),
        ("ulimit", map(&[("nofile", text("100:200"))])),
    ];
    let with = |script: &str, key, value| vec![("command", text(script)), (key, value)];
    let on = || ConfigValue::Bool(true);
    let mut of_node = with(REACH, "pid_mode", text("host"));
    of_node.extend([("ipc_mode", text("host")), ("uts_mode", text("host"))]);
    let mut closed_work_dir = with("id", "work_dir", text("/volume"));
    closed_work_dir.push(("cap_drop", texts(&["all"])));
    vec![
        ("privileged", Some("root"), with(REACH, "privileged", on())),
        ("the node's namespaces", Some("root"), of_node),
        ("devices", Some("root"), with(DEVICES, "cap_add", texts(&["net_admin"]))),
        ("no new privileges", None, vec![("security_opt", texts(&["no-new-privileges"]))]),
        ("a volume below a mount", None, with(BELOW_MOUNT, "volumes", texts(&["local:/covered"]))),
        ("another user's work_dir", Some("root"), closed_work_dir),
        ("added groups", None, with("id", "group_add", texts(&["ssl", "4242"]))),
        ("no input", None, with(STREAMS, "interactive", ConfigValue::Bool(false))),
        ("interactive", None, with(STREAMS, "interactive", on())),
        ("a terminal", None, with(STREAMS, "tty", on())),
        ("files", Some("root"), vec![("command", text(FILES))]),
        ("the image's configuration", None, Vec::new()),
        ("a user without an entry", Some("4711"), Vec::new()),
        ("a user and a group", Some("web:ssl"), Vec::new()),
        ("file capabilities", None, vec![("entrypoint", texts(&["/t/capable/grep", "CapEff", "/proc/self/status"]))]),
        ("options", Some("root"), options),
        ("names", None, names),
        ("init", None, vec![("init", ConfigValue::Bool(true)), ("command", text("test $$ != 1 && echo $PPID"))]),
    ]
}

fn load_into_docker(image: &Image, name: &str) {
    let archive = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&archive, image.archive(name)).expect("writes");
    let host = format!("unix://{}", engines::docker_socket().display());
    let loaded = Command::new("docker").args(["-H", &host, "load", "-i"]).arg(archive.path()).output().expect("runs");
    assert!(loaded.status.success(), "{loaded:?}");
}

/// Each image takes the name of the one before it.
#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn odd_images_run_as_under_docker() {
    const NAME: &str = "localhost/odd:1";
    let show = ["sh", "-c", "id; pwd; echo $HOME $A; ls -ld /v 2>/dev/null | cut -c1-10"];
    let options = engines::options(Plugin::Docker, &engines::docker_socket());
    let docker = Docker::new(Plugin::Docker, options.clone());
    for config in [
        json!({ "Entrypoint": "id", "Cmd": null }),
        json!({ "Entrypoint": [], "Cmd": show, "Env": null, "Volumes": null, "User": "" }),
        json!({ "cmd": show, "USER": "web", "env": ["A=lower case"] }),
        json!({ "Cmd": show, "Env": ["A=first", "A=second"], "User": "0:4711" }),
        json!({ "Cmd": show, "WorkingDir": "/a/../b/", "Volumes": { "/v/": {} }, "Unknown": 1 }),
    ] {
        let image = programs::busybox(config.clone());
        load_into_docker(&image, NAME);
        let mut bench = Bench::new();
        bench.image = Some(image);
        let built_in = crate::builtin::permissive_driver(&bench, options.clone());
        let seen = output(&bench, &built_in, IMAGE, None, &Vec::new()).await;
        assert_eq!(seen, output(&Bench::new(), &docker, NAME, None, &Vec::new()).await, "{config}");
    }
}

#[tokio::test]
#[ignore = "needs root, busybox, docker, getcap"]
async fn a_process_sees_the_same_as_under_docker() {
    let image = image();
    let socket = engines::docker_socket();
    load_into_docker(&image, IN_DOCKER);
    let mut options = engines::options(Plugin::Docker, &socket);
    allow(&mut options);
    let docker = Docker::new(Plugin::Docker, options.clone());

    let mut differences = Vec::new();
    for (name, user, pairs) in cases() {
        let mut bench = Bench::new();
        bench.image = Some(image.clone());
        let seen =
            output(&bench, &crate::builtin::permissive_driver(&bench, options.clone()), IMAGE, user, &pairs).await;
        // Docker starts no privileged container where root lacks a capability. `cargo xtask vm --containers` has them all.
        if name == "privileged" && caps::read(None, caps::CapSet::Bounding).expect("reads") != caps::all() {
            let may_do_all = ["Seccomp:\t0", "may mount", "may open devices", "/sys rw"];
            assert!(may_do_all.iter().all(|line| seen.contains(line)), "{seen}");
            continue;
        }
        let expected = output(&Bench::new(), &docker, IN_DOCKER, user, &pairs).await;
        // For Docker 20.10, all capabilities are those before CAP_PERFMON.
        let expected = expected.replace("0000003fffffffff", "000001ffffffffff");
        assert!(!expected.is_empty(), "{name}");
        assert!(name != "file capabilities" || seen == "CapEff:\t0000000000000400\n", "{seen}");
        let only_in = |one: &str, other: &str| {
            one.lines().filter(|line| !other.lines().any(|same| same == *line)).map(str::to_owned).collect::<Vec<_>>()
        };
        if seen != expected {
            differences.push(format!(
                "{name}: Docker {:#?}, built-in {:#?}",
                only_in(&expected, &seen),
                only_in(&seen, &expected)
            ));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn both_runtimes_fill_and_keep_an_images_volume() {
    const NAME: &str = "localhost/kept:1";
    let seed = Layer::default().owner(33, 34).dir("volume", 0o750).file("volume/seed", 0o600, "seed\n");
    let image = programs::busybox(json!({ "Entrypoint": ["sh", "-c"], "Volumes": { "/volume": {} } })).layer(seed);
    load_into_docker(&image, NAME);
    let options = engines::options(Plugin::Docker, &engines::docker_socket());

    for name in [IMAGE, NAME] {
        let directory = tempfile::tempdir().expect("a directory");
        let kept = ImageVolumes(directory.path().join("task"));
        let unnamed = map(&[("type", text("volume")), ("target", text("/volume"))]);
        for (script, mounts, expected, data) in [
            ("stat -c '%a %u' /volume; cat /volume/*", vec![], "750 33\nseed\n", ImageData::Unwritten),
            ("echo row >/volume/table; cat /volume/*", vec![], "seed\nrow\n", ImageData::Written),
            ("cat /volume/*", vec![], "seed\nrow\n", ImageData::Written),
            ("cat /volume/*", vec![unnamed], "seed\nrow\n", ImageData::Written),
        ] {
            let mut bench = Bench::new();
            bench.image = (name == IMAGE).then(|| image.clone());
            bench.image_volumes = Some(kept.0.clone());
            let driver: Box<dyn Driver> = match name {
                IMAGE => Box::new(crate::builtin::permissive_driver(&bench, options.clone())),
                _ => Box::new(Docker::new(Plugin::Docker, options.clone())),
            };
            let pairs = [
                ("image", text(name)),
                ("command", text(script)),
                ("network_mode", text("none")),
                ("mount", ConfigValue::List(mounts)),
            ];
            let spec = bench.prepare(&*driver, task(plugin(Plugin::Docker, &pairs))).expect("prepares");
            kept.remove_unwritten().expect("removes");

            let handle = bench.start(&spec).await;
            assert!(handle.wait().await.expect("waits").success(), "{name}: {}", bench.log("stderr", 0));
            handle.forget().await.expect("forgets");
            assert_eq!(bench.log("stdout", 0), expected, "{name}");
            assert_eq!(kept.examine().expect("examines"), data, "{name}: {script}");
        }
    }
}
