//! The configurations of nginx and HAProxy.
//!
//! Both do the ingress's work: one worker, no access log, keep-alive connections to the origin, the same six forwarding
//! headers, and TLS with session resumption enabled. Each gets the buffers that suit the size of the bodies, whereas
//! the ingress always runs with its defaults.

use crate::origin::{self, Body};
use crate::proxy::Ports;
use crate::testbed::{PASSTHROUGH_HOST, PROXY_CORE, Process, Testbed, WEB_HOST};
use anyhow::Result;
use bench_report::node::NODE_ADDRESS;

pub const NGINX: Ports = Ports { http: 8200, grpc: 8201, tls: 8202, passthrough: 8203 };
pub const HAPROXY: Ports = Ports { http: 8300, grpc: 8301, tls: 8302, passthrough: 8303 };

const STREAM_MODULE: &str = "/usr/lib/nginx/modules/ngx_stream_module.so";

pub fn nginx(testbed: &Testbed, body: Body) -> Result<Process> {
    let Ports { http, grpc, tls, passthrough } = NGINX;
    let headers = |directive: &str| {
        [
            "X-Real-Ip $remote_addr",
            "X-Forwarded-For $proxy_add_x_forwarded_for",
            "X-Forwarded-Proto $scheme",
            "X-Forwarded-Host $http_host",
            "X-Forwarded-Port $server_port",
            r#"Forwarded "for=$remote_addr; proto=$scheme""#,
            "Host $http_host",
        ]
        .map(|header| format!("{directive} {header};\n"))
        .concat()
    };
    let proxy_headers = headers("proxy_set_header");
    let grpc_headers = headers("grpc_set_header");
    let (buffers, stream_buffer) = if is_large(body) {
        ("proxy_buffering off; proxy_buffer_size 256k; proxy_buffers 4 256k; ssl_buffer_size 64k;", "256k")
    } else {
        ("", "16k")
    };
    let pool = "keepalive 256; keepalive_requests 1000000000;";
    let http_origin = origin::HTTP_PORT;
    let grpc_origin = origin::GRPC_PORT;
    let tls_origin = origin::TLS_PORT;
    let http_block = format!(
        r#"{buffers}
        upstream web {{ server {NODE_ADDRESS}:{http_origin}; {pool} }}
        upstream grpc {{ server {NODE_ADDRESS}:{grpc_origin}; {pool} }}
        server {{
            listen 127.0.0.1:{http} backlog=4096;
            listen 127.0.0.1:{tls} backlog=4096 ssl http2;
            server_name {WEB_HOST};
            location / {{ proxy_pass http://web; proxy_http_version 1.1; proxy_set_header Connection ""; {proxy_headers} }}
        }}
        server {{
            listen 127.0.0.1:{grpc} backlog=4096 http2;
            location / {{ grpc_pass grpc://grpc; {grpc_headers} }}
        }}"#
    );
    let stream_block = format!(
        "upstream origin {{ server {NODE_ADDRESS}:{tls_origin}; }}
        map $ssl_preread_server_name $target {{ {PASSTHROUGH_HOST} origin; }}
        server {{
            listen 127.0.0.1:{passthrough} backlog=4096;
            ssl_preread on; proxy_pass $target; proxy_buffer_size {stream_buffer};
        }}"
    );
    start_nginx(testbed, PROXY_CORE, &http_block, Some(&stream_block), http)
}

/// Starts nginx as a single process, with these contents of its `http` and `stream` blocks.
pub fn start_nginx(testbed: &Testbed, core: usize, http: &str, stream: Option<&str>, port: u16) -> Result<Process> {
    let directory = testbed.directory().display();
    let pem = testbed.pem();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary = temporary.map(|kind| format!("{kind}_temp_path {directory};")).concat();
    let (module, stream) =
        stream.map(|block| (format!("load_module {STREAM_MODULE};"), format!("stream {{ {block} }}"))).unzip();
    let config = format!(
        "{module}
        daemon off; master_process off; user root; error_log stderr; pid {directory}/nginx-{port}.pid;
        events {{ worker_connections 8192; }}
        http {{
            {temporary}
            access_log off; keepalive_requests 1000000000;
            ssl_protocols TLSv1.3; ssl_certificate {pem}; ssl_certificate_key {pem};
            {http}
        }}
        {stream}",
        module = module.unwrap_or_default(),
        stream = stream.unwrap_or_default(),
        pem = pem.display(),
    );
    Process::start(core, "nginx", &["-e", "stderr", "-c"], &testbed.write(&format!("nginx-{port}.conf"), config)?, port)
}

pub fn haproxy(testbed: &Testbed, body: Body) -> Result<Process> {
    let Ports { http, grpc, tls, passthrough } = HAPROXY;
    let headers = |scheme: &str, port: u16| {
        format!(
            r#"option forwardfor
            http-request set-header X-Real-Ip %[src]
            http-request set-header X-Forwarded-Proto {scheme}
            http-request set-header X-Forwarded-Host %[req.hdr(host)]
            http-request set-header X-Forwarded-Port {port}
            http-request set-header Forwarded "for=%[src]; proto={scheme}""#
        )
    };
    let http_headers = headers("http", http);
    let tls_headers = headers("https", tls);
    let grpc_headers = headers("http", grpc);
    let (buffers, splice) =
        if is_large(body) { ("tune.bufsize 65536\ntune.pipesize 1048576", "option splice-response") } else { ("", "") };
    let http_origin = origin::HTTP_PORT;
    let grpc_origin = origin::GRPC_PORT;
    let tls_origin = origin::TLS_PORT;
    let config = format!(
        "global
            nbthread 1
            maxconn 4500
            {buffers}
        defaults
            mode http
            http-reuse always
            timeout connect 5s
            timeout client 60s
            timeout server 60s
            {splice}
        frontend http
            bind 127.0.0.1:{http}
            {http_headers}
            default_backend web
        frontend tls
            bind 127.0.0.1:{tls} ssl crt {pem} ssl-min-ver TLSv1.3 alpn h2,http/1.1
            {tls_headers}
            default_backend web
        backend web
            server origin {NODE_ADDRESS}:{http_origin}
        listen grpc
            bind 127.0.0.1:{grpc} proto h2
            {grpc_headers}
            server origin {NODE_ADDRESS}:{grpc_origin} proto h2
        frontend passthrough
            mode tcp
            bind 127.0.0.1:{passthrough}
            tcp-request inspect-delay 5s
            tcp-request content accept if {{ req.ssl_hello_type 1 }}
            use_backend origin if {{ req.ssl_sni -i {PASSTHROUGH_HOST} }}
        backend origin
            mode tcp
            http-reuse never
            server origin {NODE_ADDRESS}:{tls_origin}
",
        pem = testbed.pem().display(),
    );
    Process::start(PROXY_CORE, "haproxy", &["-db", "-f"], &testbed.write("haproxy.cfg", config)?, http)
}

fn is_large(body: Body) -> bool {
    body.bytes >= origin::LARGE.bytes
}
