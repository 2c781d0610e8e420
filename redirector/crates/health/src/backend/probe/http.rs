//! HTTP probes, and gRPC's health check (`grpc.health.v1`) over HTTP/2. They read no more of a body than they need.

use std::pin::pin;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body, Bytes, Incoming};
use hyper::client::conn::{http1, http2};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST, HeaderName, HeaderValue, USER_AGENT};
use hyper::{HeaderMap, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use redirector_base::error::with_causes;
use redirector_config::Statuses;
use redirector_policy::backend::check_failure::CheckFailure;

use super::attempt::Attempt;
use super::connect::{Deadline, Stream};
use super::early_reply::EarlyReply;
use super::tls;

/// Maximum size of the headers in bytes.
const MAX_HEADER_BYTES: usize = 16 << 10;
/// Maximum number of bytes read of a body.
const MAX_BODY_BYTES: usize = 64 << 10;
/// Maximum size of a gRPC reply in bytes. A health check's message has two bytes after a header of five.
const MAX_GRPC_BYTES: usize = 1 << 10;
/// `HealthCheckResponse.ServingStatus.SERVING`.
const SERVING: u8 = 1;

const AGENT: &str = concat!("redirector/", env!("CARGO_PKG_VERSION"), " (health probe)");

/// A request and the expected response.
pub(super) struct Request<'a> {
    pub(super) port: u16,
    pub(super) path: &'a str,
    pub(super) headers: &'a [(String, String)],
    pub(crate) status: &'a Statuses,
    pub(super) body: Option<&'a str>,
}

/// Sends an HTTP/1.1 request and checks the response. Repeats it by HTTP/2 if the server speaks only that.
pub(super) async fn send_probe(
    attempt: &Attempt<'_>,
    stream: &mut dyn Stream,
    probe: &Request<'_>,
) -> Result<(), CheckFailure> {
    let deadline = attempt.deadline;
    let request = hyper::Request::get(probe.path).header(HOST, attempt.authority(probe.port));
    let request = finish_request(attempt, request, probe.headers, Vec::new())?;

    let mut stream = EarlyReply::new(stream);
    // Health checks are often scripts that write their headers by hand. Only the status and the body matter.
    let handshake = http1::Builder::new()
        .ignore_invalid_headers_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .max_buf_size(MAX_HEADER_BYTES)
        .handshake(TokioIo::new(&mut stream));
    let (mut sender, connection) = deadline.within("HTTP", handshake).await?.map_err(http_error)?;
    let result = drive(connection, check_response(attempt, sender.send_request(request), probe)).await;
    if stream.is_http2() {
        let request = hyper::Request::get(absolute_uri(attempt, probe.port, probe.path));
        let request = finish_request(attempt, request, probe.headers, Vec::new())?;
        let (mut sender, connection) = connect_http2(attempt, probe.port).await?;
        return drive(connection, check_response(attempt, sender.send_request(request), probe)).await;
    }
    match stream.foreign_protocol() {
        Some(reply) if result.is_err() => {
            tracing::debug!(?reply, "http probe got a reply that is not HTTP");
            Err(CheckFailure::unhealthy("HTTP error: the reply is not HTTP"))
        }
        _ => result,
    }
}

async fn connect_http2(
    attempt: &Attempt<'_>,
    port: u16,
) -> Result<(http2::SendRequest<Full<Bytes>>, impl Future<Output = hyper::Result<()>> + use<>), CheckFailure> {
    let stream = TokioIo::new(tls::connect(attempt, port).await?);
    // With the default window, a large body that nobody needs would use up the limit of the connection.
    let handshake = http2::Builder::new(TokioExecutor::new())
        .initial_stream_window_size(MAX_BODY_BYTES as u32)
        .max_header_list_size(MAX_HEADER_BYTES as u32)
        .handshake(stream);
    attempt.deadline.within("HTTP/2", handshake).await?.map_err(http_error)
}

fn absolute_uri(attempt: &Attempt<'_>, port: u16, path: &str) -> String {
    let scheme = if attempt.login().tls { "https" } else { "http" };
    format!("{scheme}://{}{path}", attempt.authority(port))
}

/// Adds the body and the configured headers, which replace others of the same name.
fn finish_request(
    attempt: &Attempt<'_>,
    request: hyper::http::request::Builder,
    headers: &[(String, String)],
    body: Vec<u8>,
) -> Result<hyper::Request<Full<Bytes>>, CheckFailure> {
    let mut request = request.header(USER_AGENT, AGENT).body(Full::from(body)).map_err(CheckFailure::unhealthy)?;
    request.headers_mut().extend(configured_headers(attempt, headers).map_err(CheckFailure::unhealthy)?);
    Ok(request)
}

/// Returns the probe's own headers and its credentials. A password without a user is a bearer token.
fn configured_headers(attempt: &Attempt<'_>, own: &[(String, String)]) -> hyper::http::Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in own {
        headers.append(HeaderName::try_from(name)?, value.try_into()?);
    }
    if let Some(password) = attempt.password() {
        let mut credentials = HeaderValue::try_from(match &attempt.login().user {
            Some(user) => format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}"))),
            None => format!("Bearer {password}"),
        })?;
        credentials.set_sensitive(true);
        headers.insert(AUTHORIZATION, credentials);
    }
    Ok(headers)
}

async fn check_response(
    attempt: &Attempt<'_>,
    response: impl Future<Output = hyper::Result<Response<Incoming>>>,
    probe: &Request<'_>,
) -> Result<(), CheckFailure> {
    let deadline = attempt.deadline;
    let response = deadline.within("the response status", response).await?.map_err(http_error)?;
    let status = response.status().as_u16();
    if !probe.status.contains(status) {
        record_if_unauthorized(attempt, response.status());
        let reason = format!("status {status} is not {}", probe.status);
        return Err(match response.status() {
            StatusCode::TOO_MANY_REQUESTS => CheckFailure::busy(reason),
            _ => CheckFailure::unhealthy(reason),
        });
    }
    match probe.body {
        Some(wanted) => check_body(response, wanted.as_bytes(), deadline).await,
        None => Ok(()),
    }
}

/// Status 403 is no denial, since servers also return it during maintenance or a deployment.
fn record_if_unauthorized(attempt: &Attempt<'_>, status: StatusCode) {
    if status == StatusCode::UNAUTHORIZED {
        attempt.record_denial();
    }
}

/// Searches the first [`MAX_BODY_BYTES`] bytes of a body for `wanted`.
async fn check_body(response: Response<Incoming>, wanted: &[u8], deadline: Deadline) -> Result<(), CheckFailure> {
    let mut body = response.into_body();
    let mut read: Vec<u8> = Vec::new();
    while let Some(frame) = deadline.within("the response body", body.frame()).await? {
        let Ok(data) = frame.map_err(http_error)?.into_data() else { continue };
        // A match may begin in the part that was already searched.
        let from = read.len().saturating_sub(wanted.len());
        read.extend_from_slice(&data[..data.len().min(MAX_BODY_BYTES - read.len())]);
        if read[from..].windows(wanted.len()).any(|part| part == wanted) {
            return Ok(());
        }
        if read.len() == MAX_BODY_BYTES {
            return Err(CheckFailure::unhealthy(format!(
                "the first {MAX_BODY_BYTES} bytes of the body do not contain the expected text"
            )));
        }
    }
    Err(CheckFailure::unhealthy(format!("the body ({} bytes) does not contain the expected text", read.len())))
}

/// Calls gRPC's health check.
pub(super) async fn grpc(
    attempt: &Attempt<'_>,
    port: u16,
    service: &str,
    headers: &[(String, String)],
) -> Result<(), CheckFailure> {
    let deadline = attempt.deadline;
    let request = hyper::Request::post(absolute_uri(attempt, port, "/grpc.health.v1.Health/Check"));
    let request = request.header(CONTENT_TYPE, "application/grpc").header("te", "trailers");
    let request = finish_request(attempt, request, headers, health_check_request(service))?;

    let (mut sender, connection) = connect_http2(attempt, port).await?;
    let exchange = async {
        let response =
            deadline.within("the response headers", sender.send_request(request)).await?.map_err(http_error)?;
        if response.status().as_u16() != 200 {
            record_if_unauthorized(attempt, response.status());
            return Err(CheckFailure::unhealthy(format!("status {}", response.status().as_u16())));
        }
        check_grpc_status(attempt, response.headers())?;
        let mut body = response.into_body();
        let mut read = Vec::new();
        while let Some(frame) = deadline.within("the gRPC message", body.frame()).await? {
            match frame.map_err(http_error)?.into_data() {
                Ok(data) if read.len() + data.len() > MAX_GRPC_BYTES => {
                    return Err(CheckFailure::unhealthy(format!(
                        "reply of more than {MAX_GRPC_BYTES} bytes is not a health check"
                    )));
                }
                Ok(data) => read.extend_from_slice(&data),
                Err(frame) => frame.trailers_ref().map_or(Ok(()), |trailers| check_grpc_status(attempt, trailers))?,
            }
            if body.is_end_stream() {
                break;
            }
        }
        check_serving(&read)
    };
    drive(connection, exchange).await
}

/// Encodes `HealthCheckRequest { service }` (field 1) as protobuf, after gRPC's header: compression flag and length.
fn health_check_request(service: &str) -> Vec<u8> {
    let mut message = Vec::new();
    if !service.is_empty() {
        message.push(0x0a);
        let mut length = service.len();
        while length >= 0x80 {
            message.push(length as u8 | 0x80);
            length >>= 7;
        }
        message.push(length as u8);
        message.extend_from_slice(service.as_bytes());
    }
    let mut framed = vec![0];
    framed.extend((message.len() as u32).to_be_bytes());
    framed.extend(message);
    framed
}

/// Checks the gRPC status, which is in the headers or the trailers.
fn check_grpc_status(attempt: &Attempt<'_>, headers: &HeaderMap) -> Result<(), CheckFailure> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    match text("grpc-status") {
        None | Some("0") => Ok(()),
        Some("5") => Err(CheckFailure::unhealthy("unknown service (gRPC status 5)")),
        Some("8") => Err(CheckFailure::busy("server is out of resources (gRPC status 8)")),
        Some("12") => Err(CheckFailure::unhealthy("server has no health check (gRPC status 12)")),
        Some("16") => {
            attempt.record_denial();
            Err(CheckFailure::unhealthy("server denied the login (gRPC status 16)"))
        }
        Some(status) => {
            tracing::debug!(status, reply = ?text("grpc-message"), "grpc probe got an error");
            match status.parse::<u8>() {
                Ok(number) => Err(CheckFailure::unhealthy(format!("gRPC status {number}"))),
                Err(_) => Err(CheckFailure::unhealthy("gRPC status is not valid")),
            }
        }
    }
}

/// Checks whether `HealthCheckResponse { status }` (field 1, an enumeration) is SERVING.
fn check_serving(framed: &[u8]) -> Result<(), CheckFailure> {
    let Some((&[compressed, a, b, c, d], message)) = framed.split_first_chunk::<5>() else {
        return Err(CheckFailure::unhealthy(format!("reply is truncated: {} bytes", framed.len())));
    };
    if compressed != 0 || u32::from_be_bytes([a, b, c, d]) as usize != message.len() {
        return Err(CheckFailure::unhealthy("reply has a wrong message length"));
    }
    match *message {
        [] => Err(CheckFailure::unhealthy("server returned UNKNOWN")),
        [0x08, SERVING] => Ok(()),
        [0x08, 2] => Err(CheckFailure::unhealthy("server returned NOT_SERVING")),
        [0x08, 3] => Err(CheckFailure::unhealthy("server returned SERVICE_UNKNOWN")),
        _ => Err(CheckFailure::unhealthy("reply is not a health check")),
    }
}

/// Drives a connection until `exchange` is finished.
async fn drive<T>(
    connection: impl Future<Output = Result<(), hyper::Error>>,
    exchange: impl Future<Output = Result<T, CheckFailure>>,
) -> Result<T, CheckFailure> {
    let mut connection = pin!(connection);
    let mut exchange = pin!(exchange);
    tokio::select! {
        biased;
        result = &mut exchange => result,
        ended = &mut connection => match ended {
            // The connection has ended, but `exchange` can still read what was received.
            Ok(()) => exchange.await,
            Err(error) => exchange.await.map_err(|_| http_error(error)),
        },
    }
}

fn http_error(error: hyper::Error) -> CheckFailure {
    if error.is_incomplete_message() {
        return CheckFailure::unhealthy("HTTP error: the server closed the connection before the end of the headers");
    }
    CheckFailure::unhealthy(format!("HTTP error: {}", with_causes(&error)))
}
