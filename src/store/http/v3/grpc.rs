//! gRPC over HTTP/2: the response's headers, messages and status trailers.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use hyper::body::{Body, Frame, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{HeaderMap, Request, Response};
use tonic::Status;

use muster_proto::{Bytes, Code, V3Error};

use super::call::V3Connection;
use crate::metrics::v3::CallMetricsGuard;
use crate::v3::{Encoding, Method, Reply, dispatch};

const GRPC_CONTENT_TYPE: &str = "application/grpc";

pub(crate) fn is_grpc_request(request: &Request<Incoming>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE);
    request.method() == hyper::Method::POST
        && content_type.is_some_and(|value| value.as_bytes().starts_with(GRPC_CONTENT_TYPE.as_bytes()))
}

pub(crate) fn wrong_port_response() -> Response<GrpcBody> {
    Status::unimplemented("this port does not serve gRPC; use one of listen_client_urls").into_http()
}

pub(crate) async fn handle(connection: V3Connection, request: Request<Incoming>) -> Response<GrpcBody> {
    let Some(method) = Method::from_grpc_path(request.uri().path()) else {
        return Status::unimplemented(format!("unknown method {}", request.uri().path())).into_http();
    };
    let record =
        CallMetricsGuard::begin(connection.store.metrics().v3.clone(), method.labels(), method.class());
    let (call, mut reader) = connection.into_call(method, Encoding::Protobuf, request);
    match dispatch(method, call, &mut reader).await {
        Ok(reply) => {
            let mut response = Response::new(GrpcBody(Some((reply, record))));
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(GRPC_CONTENT_TYPE));
            response
        }
        Err(error) => {
            record.finish(error.code());
            Status::from(error).into_http()
        }
    }
}

/// Body of a gRPC response: the messages, then the trailers. Holds `None` once the trailers have been returned.
#[derive(Default)]
pub(crate) struct GrpcBody(Option<(Reply, CallMetricsGuard)>);

impl Body for GrpcBody {
    type Data = Bytes;
    type Error = warp::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let Some((reply, record)) = &mut self.0 else { return Poll::Ready(None) };
        let next = match reply {
            Reply::Whole(message) => Ok(Some(std::mem::take(message)).filter(|message| !message.is_empty())),
            Reply::Stream(stream) => ready!(stream.poll_chunk(context)),
        };
        let error = match next {
            Ok(Some(piece)) => {
                record.count_sent(piece.len());
                return Poll::Ready(Some(Ok(Frame::data(piece))));
            }
            end => end.err(),
        };
        if let Some((_, record)) = self.0.take() {
            record.finish(error.as_ref().map_or(Code::Ok, V3Error::code));
        }
        Poll::Ready(Some(Ok(Frame::trailers(trailers(error)))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_none()
    }
}

fn trailers(error: Option<V3Error>) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(2);
    let status = error.map_or_else(|| Status::ok(""), Status::from);
    if status.add_header(&mut trailers).is_err() {
        trailers.insert(Status::GRPC_STATUS, HeaderValue::from(Code::Internal as i32));
    }
    trailers
}
