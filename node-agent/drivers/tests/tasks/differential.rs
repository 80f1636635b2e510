//! Runs the same image with the same job under Docker and the built-in runtime, and compares what the process sees.
//!
//! Docker runs with `no-new-privileges`, which the built-in runtime always sets.

use crate::common::{Bench, plugin, task};
use crate::containers::{Pairs, map, text, texts};
use crate::engines::{self, IMAGE};
use drivers::{Docker, DockerOptions, Driver};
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
find /t | sort | while read path; do stat -c '%N %F %a %u:%g' $path; done
find /t -type f | sort | xargs stat -c '%n %h %s %Y'
find /t -type f | sort | xargs cat | md5sum
test $(stat -c %i /t/linked) = $(stat -c %i /t/links/second) && echo same inode
/usr/sbin/getcap -r /t
stat -c '%n %a %u:%g' / /tmp /volume /volume/seed /dev/shm /dev/null /etc/hosts
ls /dev | tr '\n' ' '
"#;

const PROCESS: &str = r#"
echo "pid $$, arguments $0 $*"; id; pwd; umask; hostname
env | grep -v '^NOMAD_\|^HOSTNAME=' | sort
grep -E '^(Cap(Prm|Eff|Bnd|Amb)|NoNewPrivs|Seccomp|SigBlk):' /proc/self/status
/t/capable/grep CapEff /proc/self/status
ls /proc/self/fd | tr '\n' ' '
for path in /x /volume/x /scratch/x /tmp/x /alloc/x /local/x /secrets/x /proc/sys/kernel/shmmax; do
  (echo 1 > $path) 2>/dev/null && echo "$path is writable"
done
cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes 2>/dev/null
cat /proc/sys/kernel/shmmax /proc/sys/net/ipv4/ip_default_ttl /shared/file /etc/app.conf 2>/dev/null
df -k /dev/shm /scratch 2>/dev/null | awk '{ print $2, $6 }'
stat -c '%n %F %t:%T' /dev/other 2>/dev/null
ls /sys/class/net | grep -c '^lo$'
true
"#;

const NAMES: &str = "echo $HOSTNAME; cat /etc/hostname; grep other /etc/hosts | awk '{ print $1, $2 }'; \
                     grep -v '^#' /etc/resolv.conf | sort; ulimit -Sn; ulimit -Hn";

fn image() -> Image {
    let config = json!({
        "Entrypoint": ["/bin/sh", "-c"],
        "Cmd": [PROCESS, "default", "two words"],
        "Env": ["PATH=/bin", "FROM_IMAGE=a=b", "GREETING=replaced by the task"],
        "WorkingDir": "/made/on/demand",
        "User": "web",
        "Volumes": { "/volume": {} },
    });
    let lower = Layer::default()
        .program("/usr/sbin/getcap")
        .dir("t", 0o755)
        .file("t/deleted", 0o644, "x")
        .file("t/deleted-dir/file", 0o644, "x")
        .file("t/opaque/old", 0o644, "x")
        .file("t/becomes-dir", 0o644, "x")
        .file("t/becomes-file/file", 0o644, "x")
        .file("t/merged/lower", 0o644, "x")
        .owner(33, 34)
        .dir("volume", 0o750)
        .file("volume/seed", 0o600, "seed");
    let upper = Layer::default()
        .dir("t", 0o755)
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
    options.allow_devices = vec!["/dev/zero".into()];
    options.allow_capabilities = ["NET_ADMIN".to_owned()].into();
}

async fn output(bench: &Bench, driver: &dyn Driver, image: &str, user: Option<&str>, pairs: &Pairs<'_>) -> String {
    let dirs = bench.dirs();
    dirs.create().expect("makes");
    fs::write(dirs.local.join("app.conf"), "from the task's directory\n").expect("writes");
    fs::write(dirs.alloc.join("data/file"), "from the allocation's directory\n").expect("writes");
    let pairs =
        [&[("image", text(image)), ("hostname", text("box")), ("network_mode", text("none"))], &pairs[..]].concat();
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
        ("volumes", texts(&["local/app.conf:/etc/app.conf:ro", "../alloc/data:/shared"])),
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
    vec![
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

#[tokio::test]
#[ignore = "needs root, busybox, docker, getcap"]
async fn a_process_sees_the_same_as_under_docker() {
    let image = image();
    let socket = engines::docker_socket();
    let archive = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&archive, image.archive(IN_DOCKER)).expect("writes");
    let host = format!("unix://{}", socket.display());
    let loaded = Command::new("docker").args(["-H", &host, "load", "-i"]).arg(archive.path()).output().expect("runs");
    assert!(loaded.status.success(), "{loaded:?}");
    let mut options = engines::options(Plugin::Docker, &socket);
    allow(&mut options);
    let docker = Docker::new(Plugin::Docker, options);

    let mut differences = Vec::new();
    for (name, user, pairs) in cases() {
        // The first program gets its file capabilities as by Docker's default. Later ones gain nothing.
        let mut in_docker = pairs.clone();
        if name != "file capabilities" {
            in_docker.push(("security_opt", texts(&["no-new-privileges"])));
        }
        let expected = output(&Bench::new(), &docker, IN_DOCKER, user, &in_docker).await;
        let mut bench = Bench::new();
        bench.image = Some(image.clone());
        let seen = output(&bench, &crate::builtin::driver(&bench, allow), IMAGE, user, &pairs).await;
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
