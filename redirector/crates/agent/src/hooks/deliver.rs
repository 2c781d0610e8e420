//! One attempt to deliver a notice. Errors never hold a URL's path or a program's arguments: those may be secrets.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, ensure};
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::header::{CONTENT_TYPE, HOST, USER_AGENT};
use hyper::{Request, Uri};
use hyper_util::rt::TokioIo;
use redirector_base::process::{ProcessGroup, has_capabilities, is_root, isolated_command, run_as};
use redirector_config::{HookAction, HookConfig};
use redirector_health::backend::probe::files;
use rustix::thread::CapabilitySet;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

use super::Notice;

/// Delivers a notice within the hook's time limit.
pub(super) async fn once(hook: &HookConfig, notice: &Notice) -> Result<()> {
    let json = serde_json::to_string(notice)? + "\n";
    let work = async {
        match &hook.action {
            HookAction::Run { command } => run(command, notice, &json).await,
            HookAction::Post { url, ca } => post(&url.parse()?, ca, json.clone()).await,
        }
    };
    let late = |_| anyhow!("it took longer than {}", humantime::format_duration(hook.timeout));
    tokio::time::timeout(hook.timeout, work).await.map_err(late)?
}

/// Runs a program with the notice in its environment and on its standard input. Its processes are killed at the end.
async fn run(command: &[String], notice: &Notice, json: &str) -> Result<()> {
    let (program, arguments) = command.split_first().context("no command is configured")?;
    let mut process = isolated_command(program, arguments);
    // Hooks run as root, also if the agent has only capabilities: `systemctl` and `runuser` ask for the user.
    if !is_root() && has_capabilities(CapabilitySet::SETUID | CapabilitySet::SETGID) {
        run_as(process.as_std_mut(), 0, 0);
    }
    let mut child = process
        .env("REDIRECTOR_EVENT", serde_json::to_value(notice.event)?.as_str().unwrap_or_default())
        .env("REDIRECTOR_SUBJECT", &notice.subject)
        .env("REDIRECTOR_NODE", &notice.node)
        .env("REDIRECTOR_IS_REPEAT", notice.is_repeat.to_string())
        .stdin(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot start {program}"))?;
    let _group = ProcessGroup(child.id());
    if let Some(mut input) = child.stdin.take() {
        // The program need not read its input.
        let _ = input.write_all(json.as_bytes()).await;
    }
    let status = child.wait().await?;
    ensure!(status.success(), "{program} ended with {status}");
    Ok(())
}

async fn post(url: &Uri, ca: &Path, json: String) -> Result<()> {
    let authority = url.authority().context("the URL has no host")?;
    let host = authority.host().trim_matches(['[', ']']);
    let is_tls = url.scheme_str() == Some("https");
    let request = Request::post(url.path_and_query().map_or("/", |path| path.as_str()))
        .header(HOST, authority.as_str())
        .header(CONTENT_TYPE, "application/json")
        .header(USER_AGENT, concat!("redirector/", env!("CARGO_PKG_VERSION")))
        .body(Full::new(Bytes::from(json)))?;
    let port = authority.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
    let stream = TcpStream::connect((host, port)).await.with_context(|| format!("cannot connect to {authority}"))?;
    if !is_tls {
        return send(stream, request).await;
    }
    let authorities = files::read_authorities(ca).map_err(|why| anyhow!("cannot use {}: {why}", ca.display()))?;
    let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(authorities.roots)
        .with_no_client_auth();
    let handshake = TlsConnector::from(Arc::new(config)).connect(ServerName::try_from(host.to_owned())?, stream);
    send(handshake.await.with_context(|| format!("the TLS handshake with {authority} failed"))?, request).await
}

async fn send(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Full<Bytes>>,
) -> Result<()> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // The set ends the connection when it is dropped.
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    let status = sender.send_request(request).await?.status();
    ensure!(status.is_success(), "the server responded with status {status}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use redirector_config::HookEvent;
    use rustls::ServerConfig;
    use rustls::pki_types::PrivatePkcs8KeyDer;
    use tokio::io::{AsyncBufReadExt as _, BufReader};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    #[tokio::test]
    async fn https_needs_a_certificate_of_the_configured_authority() {
        post_with_both_authorities(&rustls::version::TLS13).await;
        post_with_both_authorities(&rustls::version::TLS12).await;
    }

    async fn post_with_both_authorities(version: &'static rustls::SupportedProtocolVersion) {
        let [own, other] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap());
        let key = PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
        let server = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let server = server.with_protocol_versions(&[version]).unwrap().with_no_client_auth();
        let acceptor =
            TlsAcceptor::from(Arc::new(server.with_single_cert(vec![own.cert.der().clone()], key.into()).unwrap()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}/secret", listener.local_addr().unwrap());
        let served = tokio::spawn(async move {
            acceptor.accept(listener.accept().await.unwrap().0).await.unwrap_err();
            let mut stream = BufReader::new(acceptor.accept(listener.accept().await.unwrap().0).await.unwrap());
            let mut request = Vec::new();
            stream.read_until(b'}', &mut request).await.unwrap();
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
            (String::from_utf8(request).unwrap(), stream)
        });
        let event = HookEvent::NodeDown;
        let subject = "n2".to_owned();
        let node = "n1".to_owned();
        let notice = Notice { event, subject, node, at_ms: 1, is_repeat: false };
        let ca = tempfile::NamedTempFile::new().unwrap();
        let action = HookAction::Post { url, ca: ca.path().to_owned() };
        let hook =
            HookConfig { name: "a".to_owned(), on: vec![event], action, timeout: Duration::from_secs(30), retries: 0 };
        std::fs::write(ca.path(), other.cert.pem()).unwrap();
        let error = format!("{:#}", once(&hook, &notice).await.unwrap_err());
        assert!(error.contains("TLS handshake") && !error.contains("secret"), "{error}");
        std::fs::write(ca.path(), own.cert.pem()).unwrap();
        once(&hook, &notice).await.unwrap();
        let (request, _) = served.await.unwrap();
        let json = r#"{"event":"node-down","subject":"n2","node":"n1","at_ms":1,"is_repeat":false}"#;
        assert!(request.starts_with("POST /secret HTTP/1.1") && request.ends_with(json), "{request}");
    }
}
