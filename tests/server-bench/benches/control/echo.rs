//! The minimum cost of a call over mTLS: the same library and TLS configuration, with a service
//! that returns its input.

use futures::StreamExt;
use pki::Credentials;
use std::net::SocketAddr;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use wire::pb;
use wire::pb::join_client::JoinClient;
use wire::pb::join_server::{Join, JoinServer};

struct Echo;

#[tonic::async_trait]
impl Join for Echo {
    async fn join(&self, request: Request<pb::JoinRequest>) -> Result<Response<pb::JoinReply>, Status> {
        let certificate_pem = request.into_inner().csr_pem;
        Ok(Response::new(pb::JoinReply { certificate_pem, ..pb::JoinReply::default() }))
    }

    async fn link(&self, _: Request<pb::LinkRequest>) -> Result<Response<pb::LinkReply>, Status> {
        Err(Status::unimplemented("only echoes"))
    }

    async fn enroll(&self, _: Request<pb::EnrollRequest>) -> Result<Response<pb::EnrollReply>, Status> {
        Err(Status::unimplemented("only Join is answered"))
    }

    async fn introduce(&self, _: Request<pb::IntroduceRequest>) -> Result<Response<pb::IntroduceReply>, Status> {
        Err(Status::unimplemented("only echoes"))
    }
}

/// Serves on loopback until the process ends.
pub async fn start(credentials: &Credentials) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let acceptor = TlsAcceptor::from(credentials.server_config().unwrap());
    let incoming = TcpListenerStream::new(listener).then(move |tcp| {
        let acceptor = acceptor.clone();
        async move {
            let tcp = tcp?;
            tcp.set_nodelay(true)?;
            acceptor.accept(tcp).await
        }
    });
    let server = tonic::transport::Server::builder().add_service(JoinServer::new(Echo));
    tokio::spawn(server.serve_with_incoming(incoming));
    address
}

pub async fn call(channel: Channel, bytes: usize) {
    let request = pb::JoinRequest { csr_pem: "7".repeat(bytes), ..pb::JoinRequest::default() };
    let reply = JoinClient::new(channel).join(request).await.unwrap().into_inner();
    assert_eq!(reply.certificate_pem.len(), bytes);
}
