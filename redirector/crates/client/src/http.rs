//! A minimal blocking HTTP client for the supervisor's Unix socket.

use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;

const HEADERS_MAX: usize = 16;

#[derive(Debug)]
pub(crate) struct Connection(BufReader<UnixStream>);

/// What comes before the body of a response.
pub(crate) struct Head {
    pub(crate) status: u16,
    pub(crate) checksum: Option<u32>,
    length: usize,
}

impl Connection {
    pub(crate) fn open(socket: &Path) -> io::Result<Self> {
        UnixStream::connect(socket).map(BufReader::new).map(Self)
    }

    pub(crate) fn request(&mut self, method: &str, path: &str, body: &[u8]) -> io::Result<(Head, Vec<u8>)> {
        let head = format!("{method} {path} HTTP/1.1\r\nHost: supervisor\r\nContent-Length: {}\r\n\r\n", body.len());
        // The supervisor rejects an oversized body without reading it. The write fails then, but the response says why.
        let sent = self.0.get_mut().write_all(&[head.as_bytes(), body].concat());
        let head = self.read_head().map_err(|error| sent.err().unwrap_or(error))?;
        let mut body = vec![0; head.length];
        self.0.read_exact(&mut body)?;
        Ok((head, body))
    }

    /// Requests a streaming response, and returns its body. HTTP/1.0 avoids chunked encoding.
    pub(crate) fn into_stream(mut self, path: &str) -> io::Result<BufReader<UnixStream>> {
        self.0.get_mut().write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
        match self.read_head()?.status {
            200 => Ok(self.0),
            status => Err(io::Error::other(format!("{path} responds with status {status}"))),
        }
    }

    fn read_head(&mut self) -> io::Result<Head> {
        let mut bytes = Vec::new();
        while !bytes.ends_with(b"\r\n\r\n") {
            if self.0.read_until(b'\n', &mut bytes)? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut response = httparse::Response::new(&mut headers);
        response.parse(&bytes).map_err(io::Error::other)?;
        let length = numeric_header(&response, "content-length").unwrap_or(0) as usize;
        Ok(Head {
            status: response.code.unwrap_or(500),
            checksum: numeric_header(&response, crate::CHECKSUM_HEADER),
            length,
        })
    }
}

fn numeric_header(response: &httparse::Response<'_, '_>, name: &str) -> Option<u32> {
    let header = response.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name))?;
    str::from_utf8(header.value).ok()?.parse().ok()
}
