//! Clients that upload a body piece by piece, and can leave at any point.

use std::convert::Infallible;
use std::net::SocketAddr;

use axum::body::Body;
use bytes::{Buf, BufMut, Bytes};
use futures_util::{Stream, StreamExt, stream};
use h2::Reason;
use http::Request;
use http_body_util::BodyExt;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use test_support::running::Running;
use tokio::net::TcpStream;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tower::service_fn;

/// The protocol, and how a client of that protocol leaves.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Wire {
    Http1,
    Http2Reset(Reason),
    Http2Close,
    /// A tonic client stream, which is cancelled.
    Grpc,
}

pub(super) struct Client {
    wire: Wire,
    upload: Option<Upload>,
    response: Option<Running<String>>,
    connection: Option<Running<()>>,
}

enum Upload {
    Channel(UnboundedSender<Vec<u8>>),
    /// hyper's client cannot choose the reason of a reset.
    Stream(h2::SendStream<Bytes>),
}

impl Client {
    /// Sends the head of a request. gRPC declares no `length`, and only gRPC has a `deadline`.
    pub(super) async fn start(wire: Wire, server: SocketAddr, length: Option<usize>, deadline: &str) -> Self {
        let socket = TcpStream::connect(server).await.unwrap();
        socket.set_nodelay(true).unwrap();
        let mut head = Request::post("http://shop/");
        if let Some(length) = length {
            head = head.header("content-length", length);
        }
        let (sender, mut receiver) = unbounded_channel();
        let pieces = stream::poll_fn(move |cx| receiver.poll_recv(cx));
        let (upload, response, connection) = match wire {
            Wire::Http1 => {
                let (mut client, connection) = http1::handshake(TokioIo::new(socket)).await.unwrap();
                let request = head.body(Body::from_stream(pieces.map(Ok::<_, Infallible>))).unwrap();
                let response = Running::start(async move {
                    let (head, body) = client.send_request(request).await.unwrap().into_parts();
                    describe(head.status.as_str(), &body.collect().await.unwrap().to_bytes())
                });
                (Upload::Channel(sender), response, drive(connection))
            }
            Wire::Http2Reset(_) | Wire::Http2Close => {
                let (mut client, connection) = h2::client::handshake(socket).await.unwrap();
                let (response, upload) = client.send_request(head.body(()).unwrap(), false).unwrap();
                let response = Running::start(async move {
                    let Ok(mut response) = response.await else { return "reset".to_owned() };
                    let body = response.body_mut().data().await.transpose().unwrap().unwrap_or_default();
                    describe(response.status().as_str(), &body)
                });
                (Upload::Stream(upload), response, drive(async move { (connection.await, client) }))
            }
            Wire::Grpc => {
                let (client, connection) = connect_grpc(socket).await;
                (Upload::Channel(sender), call(client, pieces, deadline), connection)
            }
        };
        Self { wire, upload: Some(upload), response: Some(response), connection: Some(connection) }
    }

    pub(super) fn send(&mut self, bytes: &[u8]) {
        for piece in bytes.chunks(10_000) {
            // Sending fails if the server has refused the request already.
            match self.upload.as_mut().unwrap() {
                Upload::Channel(sender) => drop(sender.send(piece.to_vec())),
                Upload::Stream(stream) => drop(stream.send_data(piece.to_vec().into(), false)),
            }
        }
    }

    pub(super) fn end_body(&mut self) {
        match &mut self.upload {
            Some(Upload::Stream(stream)) => drop(stream.send_data(Bytes::new(), true)),
            _ => self.upload = None,
        }
    }

    pub(super) fn leave(&mut self) {
        self.response = None;
        match (self.wire, &mut self.upload) {
            (Wire::Http2Reset(reason), Some(Upload::Stream(stream))) => stream.send_reset(reason),
            (Wire::Grpc, _) => {}
            _ => self.connection = None,
        }
    }

    /// `None` if the client has left.
    pub(super) async fn response(&mut self) -> Option<String> {
        Some(self.response.take()?.end().await)
    }
}

fn drive(connection: impl Future + Send + 'static) -> Running<()> {
    Running::start(async { drop(connection.await) })
}

fn describe(status: &str, body: &[u8]) -> String {
    if status == "200" { String::from_utf8_lossy(body).into_owned() } else { status.to_owned() }
}

type GrpcClient = http2::SendRequest<tonic::body::Body>;

pub(super) async fn connect_grpc(socket: TcpStream) -> (GrpcClient, Running<()>) {
    let (client, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(socket)).await.unwrap();
    let keeps_open = client.clone();
    (client, drive(async move { (connection.await, keeps_open) }))
}

/// Returns the reply, or the code of the error.
pub(super) fn call(
    mut client: GrpcClient,
    rows: impl Stream<Item = Vec<u8>> + Send + 'static,
    deadline: &str,
) -> Running<String> {
    let mut call = tonic::Request::new(rows);
    call.metadata_mut().insert("grpc-timeout", deadline.parse().unwrap());
    Running::start(async move {
        let transport = service_fn(move |request| client.send_request(request));
        let mut grpc = tonic::client::Grpc::with_origin(transport, "http://shop".parse().unwrap());
        match grpc.client_streaming(call, "/".parse().unwrap(), Rows).await {
            Ok(reply) => String::from_utf8(reply.into_inner()).unwrap(),
            Err(status) => format!("{:?}", status.code()),
        }
    })
}

/// A gRPC codec whose messages are plain bytes.
pub(super) struct Rows;

impl Codec for Rows {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Rows {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, row: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&row);
        Ok(())
    }
}

impl Decoder for Rows {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining()).into()))
    }
}
