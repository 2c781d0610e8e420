//! The health endpoint of a backend's application. It accepts connections only while the application is healthy. `tcp`
//! probes then connect, and `http` probes get status 200.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Maximum number of connections at a time. Further ones are closed; normal probes do not reach this number.
const MAX_CONNECTIONS: usize = 64;

const CONNECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of bytes read of a request.
const MAX_REQUEST_BYTES: usize = 1024;

#[derive(Debug)]
pub(crate) struct HealthEndpoint {
    at: SocketAddr,
    open: Option<TcpListener>,
    connections: Arc<Semaphore>,
}

impl HealthEndpoint {
    /// Creates a closed endpoint. Binds the address once, so that a wrong one is reported at once.
    pub(crate) async fn new_closed(at: SocketAddr) -> io::Result<Self> {
        drop(TcpListener::bind(at).await?);
        Ok(Self { at, open: None, connections: Arc::new(Semaphore::new(MAX_CONNECTIONS)) })
    }

    /// Starts to accept connections.
    ///
    /// # Errors
    /// The address is in use. The endpoint stays closed and can be opened later.
    pub(crate) async fn open(&mut self) -> io::Result<()> {
        if self.open.is_none() {
            self.open = Some(TcpListener::bind(self.at).await?);
        }
        Ok(())
    }

    /// Stops listening. Waiting connections are reset.
    pub(crate) fn close(&mut self) {
        self.open = None;
    }

    /// Whether it accepts connections.
    pub(crate) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Accepts the next connection and responds. Never returns while the endpoint is closed. Cancel safe.
    ///
    /// # Errors
    /// A connection could not be accepted. The next call may succeed.
    pub(crate) async fn respond(&self) -> io::Result<()> {
        let Some(listener) = &self.open else { return pending().await };
        let (stream, _) = listener.accept().await?;
        if let Ok(permit) = self.connections.clone().try_acquire_owned() {
            tokio::spawn(async move {
                // Errors do not matter: for a client that sends no request, the open connection is the response.
                let _ = timeout(CONNECTION_TIMEOUT, respond(stream)).await;
                drop(permit);
            });
        }
        Ok(())
    }
}

async fn respond(mut stream: TcpStream) -> io::Result<()> {
    let mut request = [0; MAX_REQUEST_BYTES];
    let mut read = 0;
    while read < MAX_REQUEST_BYTES && !request[..read].windows(4).any(|end| end == b"\r\n\r\n") {
        match stream.read(&mut request[read..]).await? {
            0 => break,
            more => read += more,
        }
    }
    if read > 0 {
        let response =
            "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 5\r\nConnection: close\r\n\r\nwell\n";
        stream.write_all(response.as_bytes()).await?;
    }
    stream.shutdown().await
}

#[cfg(test)]
mod tests {
    use redirector_base::clock::TimeExt as _;
    use redirector_types::time::Time;

    use super::*;

    /// Sends a request and returns the response; `None` if the endpoint is closed.
    async fn ask(at: SocketAddr, request: &[u8]) -> Option<String> {
        let mut stream = TcpStream::connect(at).await.ok()?;
        stream.write_all(request).await.ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await.ok()?;
        Some(response)
    }

    /// Runs a test while the endpoint responds.
    async fn while_answering<T>(endpoint: &HealthEndpoint, test: impl Future<Output = T>) -> T {
        tokio::pin!(test);
        loop {
            tokio::select! {
                done = &mut test => return done,
                answered = endpoint.respond() => answered.unwrap(),
            }
        }
    }

    #[tokio::test]
    async fn endpoint_answers_only_while_open() {
        let free = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let mut endpoint = HealthEndpoint::new_closed(free).await.unwrap();
        assert_eq!(while_answering(&endpoint, ask(free, b"GET / HTTP/1.1\r\n\r\n")).await, None);
        for _ in 0..2 {
            endpoint.open().await.unwrap();
            assert!(endpoint.is_open());
            let response =
                while_answering(&endpoint, ask(free, b"GET /health HTTP/1.1\r\nHost: b\r\n\r\n")).await.unwrap();
            assert!(response.starts_with("HTTP/1.1 200 OK\r\n") && response.ends_with("\r\n\r\nwell\n"), "{response}");
            endpoint.close();
            assert_eq!(while_answering(&endpoint, ask(free, b"GET / HTTP/1.1\r\n\r\n")).await, None);
        }
        let occupied = TcpListener::bind(free).await.unwrap();
        assert!(endpoint.open().await.is_err() && !endpoint.is_open());
        assert!(HealthEndpoint::new_closed(free).await.is_err(), "an address in use is reported at once");
        drop(occupied);
        endpoint.open().await.unwrap();
    }

    #[tokio::test]
    async fn idle_and_endless_requests_do_not_block_others() {
        let free = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let mut endpoint = HealthEndpoint::new_closed(free).await.unwrap();
        endpoint.open().await.unwrap();
        let response = while_answering(&endpoint, ask(free, &[b'x'; MAX_REQUEST_BYTES])).await;
        assert!(response.is_some_and(|response| response.starts_with("HTTP/1.1 200")), "a request without an end");
        while_answering(&endpoint, async {
            let mut idle = Vec::new();
            for _ in 0..MAX_CONNECTIONS {
                idle.push(TcpStream::connect(free).await.unwrap());
            }
            let until = Time::now() + 30 * CONNECTION_TIMEOUT;
            while ask(free, b"GET / HTTP/1.1\r\n\r\n").await.is_none_or(|response| response.is_empty()) {
                assert!(Time::now() < until, "idle connections block all others");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        })
        .await;
    }
}
