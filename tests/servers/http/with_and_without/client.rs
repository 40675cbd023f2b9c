//! Clients that upload a body piece by piece, and can leave at any point.

use std::convert::Infallible;

use bytes::{Buf, BufMut, Bytes};
use futures_util::{Stream, StreamExt, stream};
use h2::Reason;
use http::response::Parts;
use http::{HeaderMap, Request};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use test_support::running::Running;
use tokio::io::{AsyncRead, AsyncWrite};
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

pub(super) trait Socket: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> Socket for T {}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Fields {
    pub(super) headers: HeaderMap,
    pub(super) trailers: Option<HeaderMap>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Reply {
    /// The body of a success, or the status of an error.
    pub(super) text: String,
    pub(super) fields: Fields,
}

impl Reply {
    fn success(body: &[u8], mut headers: HeaderMap, trailers: Option<HeaderMap>) -> Self {
        headers.remove("date");
        Self { text: String::from_utf8_lossy(body).into_owned(), fields: Fields { headers, trailers } }
    }

    pub(super) fn error(status: &str) -> Self {
        Self { text: status.to_owned(), fields: Fields::default() }
    }
}

pub(super) struct Client {
    wire: Wire,
    upload: Option<Upload>,
    response: Option<Running<Reply>>,
    connection: Option<Running<()>>,
}

enum Upload {
    Channel(UnboundedSender<Frame<Bytes>>),
    /// hyper's client cannot choose the reason of a reset.
    Stream(h2::SendStream<Bytes>),
}

impl Client {
    /// Sends the head of a request. gRPC declares no `length`, and only gRPC has a `deadline`.
    pub(super) async fn start(
        wire: Wire,
        socket: impl Socket,
        length: Option<usize>,
        deadline: &str,
    ) -> Self {
        let mut head = Request::post("http://shop/").header("te", "trailers").header("trailer", "checksum");
        if let Some(length) = length {
            head = head.header("content-length", length);
        }
        let (sender, mut receiver) = unbounded_channel();
        let pieces = stream::poll_fn(move |cx| receiver.poll_recv(cx));
        let (upload, response, connection) = match wire {
            Wire::Http1 => {
                let (mut client, connection) = http1::handshake(TokioIo::new(socket)).await.unwrap();
                let request = head.body(StreamBody::new(pieces.map(Ok::<_, Infallible>))).unwrap();
                let response = Running::start(async move {
                    let (head, body) = client.send_request(request).await.unwrap().into_parts();
                    let body = body.collect().await.unwrap();
                    let trailers = body.trailers().cloned();
                    describe(head, &body.to_bytes(), trailers)
                });
                (Upload::Channel(sender), response, drive(connection))
            }
            Wire::Http2Reset(_) | Wire::Http2Close => {
                let (mut client, connection) = h2::client::handshake(socket).await.unwrap();
                let (response, upload) = client.send_request(head.body(()).unwrap(), false).unwrap();
                let response = Running::start(async move {
                    let Ok(response) = response.await else { return Reply::error("reset") };
                    let ((head, mut body), mut data) = (response.into_parts(), Vec::new());
                    while let Some(Ok(chunk)) = body.data().await {
                        data.extend(chunk);
                    }
                    describe(head, &data, body.trailers().await.unwrap_or_default())
                });
                (Upload::Stream(upload), response, drive(async move { (connection.await, client) }))
            }
            Wire::Grpc => {
                let (client, connection) = connect_grpc(socket).await;
                let rows = pieces.map(|frame: Frame<Bytes>| frame.into_data().unwrap().into());
                (Upload::Channel(sender), call(client, rows, deadline), connection)
            }
        };
        Self { wire, upload: Some(upload), response: Some(response), connection: Some(connection) }
    }

    pub(super) fn send(&mut self, bytes: &[u8]) {
        for piece in bytes.chunks(10_000) {
            // Sending fails if the server has refused the request already.
            match self.upload.as_mut().unwrap() {
                Upload::Channel(sender) => drop(sender.send(Frame::data(piece.to_vec().into()))),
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

    pub(super) fn end_with_trailers(&mut self) {
        let trailers = HeaderMap::from_iter([("checksum".parse().unwrap(), 42.into())]);
        match self.upload.as_mut().unwrap() {
            Upload::Stream(stream) => drop(stream.send_trailers(trailers)),
            Upload::Channel(sender) => {
                drop(sender.send(Frame::trailers(trailers)));
                self.upload = None;
            }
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
    pub(super) async fn response(&mut self) -> Option<Reply> {
        Some(self.response.take()?.end().await)
    }
}

fn drive(connection: impl Future + Send + 'static) -> Running<()> {
    Running::start(async { drop(connection.await) })
}

fn describe(head: Parts, body: &[u8], trailers: Option<HeaderMap>) -> Reply {
    if head.status == 200 {
        Reply::success(body, head.headers, trailers)
    } else {
        Reply::error(head.status.as_str())
    }
}

type GrpcClient = http2::SendRequest<tonic::body::Body>;

pub(super) async fn connect_grpc(socket: impl Socket) -> (GrpcClient, Running<()>) {
    let (client, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(socket)).await.unwrap();
    let keeps_open = client.clone();
    (client, drive(async move { (connection.await, keeps_open) }))
}

/// Returns the reply, or the code of the error.
pub(super) fn call(
    mut client: GrpcClient,
    rows: impl Stream<Item = Vec<u8>> + Send + 'static,
    deadline: &str,
) -> Running<Reply> {
    let mut call = tonic::Request::new(rows);
    call.metadata_mut().insert("grpc-timeout", deadline.parse().unwrap());
    Running::start(async move {
        let transport = service_fn(move |request| client.send_request(request));
        let mut grpc = tonic::client::Grpc::with_origin(transport, "http://shop".parse().unwrap());
        match grpc.client_streaming(call, "/".parse().unwrap(), Rows).await {
            // tonic merges the headers and the trailers.
            Ok(reply) => Reply::success(reply.get_ref(), reply.metadata().clone().into_headers(), None),
            Err(status) => Reply::error(&format!("{:?}", status.code())),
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
