//! Images of Debian's programs. Like the well-known images of these programs, they share a base layer, start through a
//! script, and have users, volumes and stop signals.

use crate::layer::libraries;
use crate::{Image, Layer};
use serde_json::{Value, json};
use std::fs;
use std::path::Path;
use std::process::Command;

const BUSYBOX: &str = "/bin/busybox";
const PASSWD: &str = "root:x:0:0::/root:/bin/sh\ndaemon:x:1:1::/:/bin/sh\nweb:x:33:34::/srv:/bin/sh\n\
                      redis:x:998:998::/data:/bin/sh\npostgres:x:999:999::/var/lib/postgresql:/bin/sh\n";
const GROUP: &str = "root:x:0:\nweb:x:34:\nssl:x:110:web,postgres\nredis:x:998:\npostgres:x:999:\n";

/// Answers with the container's host name and the client's address. It is started as root and continues as `web`.
const NGINX_CONF: &str = r#"
user web;
pid /run/nginx.pid;
error_log /dev/stderr;
events {}
http {
  access_log /dev/stdout;
  keepalive_requests 1000000;
  server {
    listen 80;
    location / { return 200 "nginx $hostname $remote_addr\n"; }
  }
}
"#;

const HTTP_ECHO_SCRIPT: &str = r#"#!/bin/sh
port=5678
for word; do
  case $word in -text=*) text=${word#-text=} ;; -listen=:*) port=${word#-listen=:} ;; esac
done
cat > /tmp/nginx.conf <<END
daemon off; user root root; events {}
http { access_log off; keepalive_requests 1000000000; server { listen $port; return 200 "$text\n"; } }
END
exec nginx -e stderr -c /tmp/nginx.conf
"#;

const POSTGRES_SCRIPT: &str = r#"#!/bin/sh
set -e
if ! test -e "$PGDATA/PG_VERSION"; then
  initdb --no-sync --auth trust --locale C
  echo "host all all all trust" >> "$PGDATA/pg_hba.conf"
fi
exec postgres -c listen_addresses='*' -c unix_socket_directories=/tmp -c fsync=off "$@"
"#;

/// Copies busybox into the root directory of an image. Many machines have one that is not static, and installing the static
/// one would replace it.
pub fn copy_busybox(root: &Path) {
    for file in libraries(Path::new(BUSYBOX)).iter().map(String::as_str).chain([BUSYBOX]) {
        let copy = root.join(file.trim_start_matches('/'));
        fs::create_dir_all(copy.parent().unwrap()).unwrap();
        fs::copy(file, copy).unwrap();
    }
}

/// Busybox with links for its commands, and some users.
pub fn busybox(config: Value) -> Image {
    let mut layer =
        Layer::default().dir("bin", 0o755).dir("etc", 0o755).dir("root", 0o700).dir("tmp", 0o1777).dir("run", 0o755);
    layer = layer.file("etc/passwd", 0o644, PASSWD).file("etc/group", 0o644, GROUP);
    layer = layer.file("bin/busybox", 0o755, fs::read(BUSYBOX).unwrap());
    layer = libraries(Path::new(BUSYBOX)).into_iter().fold(layer, Layer::copy);
    let applets = String::from_utf8(Command::new(BUSYBOX).arg("--list").output().unwrap().stdout).unwrap();
    for name in applets.lines().filter(|name| *name != "busybox") {
        layer = layer.symlink(&format!("bin/{name}"), "busybox");
    }
    Image::new(config).layer(layer)
}

pub fn nginx() -> Image {
    let config = json!({
        "Entrypoint": ["/entrypoint.sh"],
        "Cmd": ["nginx", "-g", "daemon off;"],
        "Env": ["PATH=/usr/sbin:/bin"],
        "ExposedPorts": { "80/tcp": {} },
        "StopSignal": "SIGQUIT",
    });
    let settings = Layer::default()
        .file("etc/nginx/nginx.conf", 0o644, NGINX_CONF)
        .dir("var/lib/nginx", 0o755)
        .symlink("var/log/nginx/error.log", "/dev/stderr")
        .file("entrypoint.sh", 0o755, "#!/bin/sh\necho starting as pid $$\nexec \"$@\"\n");
    busybox(config).layer(Layer::default().program("/usr/sbin/nginx")).layer(settings)
}

/// Takes the arguments of `hashicorp/http-echo`, and answers every request with their text.
pub fn http_echo() -> Image {
    let config = json!({ "Entrypoint": ["/http-echo"], "Env": ["PATH=/usr/sbin:/bin"], "StopSignal": "SIGQUIT" });
    let script = Layer::default().dir("var/lib/nginx", 0o755).file("http-echo", 0o755, HTTP_ECHO_SCRIPT);
    busybox(config).layer(Layer::default().program("/usr/sbin/nginx")).layer(script)
}

pub fn redis() -> Image {
    let config = json!({
        "Cmd": ["redis-server", "--protected-mode", "no"],
        "User": "redis",
        "WorkingDir": "/data",
        "Volumes": { "/data": {} },
    });
    let programs = Layer::default().program("/usr/bin/redis-server").program("/usr/bin/redis-cli");
    busybox(config).layer(programs.owner(998, 998).dir("data", 0o755))
}

pub fn postgres() -> Image {
    let installed = fs::read_dir("/usr/lib/postgresql").unwrap().next().unwrap().unwrap();
    let version = installed.file_name().into_string().unwrap();
    let lib = installed.path();
    let config = json!({
        "Entrypoint": ["/entrypoint.sh"],
        "Env": [format!("PATH={}/bin:/bin", lib.display()), "PGDATA=/var/lib/postgresql/data", "TZ=UTC"],
        "User": "postgres",
        "Volumes": { "/var/lib/postgresql/data": {} },
        "StopSignal": "SIGINT",
    });
    let programs =
        ["bin/postgres", "bin/initdb", "bin/psql", "bin/pg_basebackup", "lib/plpgsql.so", "lib/dict_snowball.so"];
    let programs = programs.into_iter().fold(Layer::default(), |layer, name| layer.program(lib.join(name)));
    let data = Layer::default()
        .copy(format!("/usr/share/postgresql/{version}"))
        .copy("/usr/share/zoneinfo/UTC")
        .file("entrypoint.sh", 0o755, POSTGRES_SCRIPT)
        .owner(999, 999)
        .dir("var/lib/postgresql/data", 0o700);
    busybox(config).layer(programs).layer(data)
}
