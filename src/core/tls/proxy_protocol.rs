//! The PROXY protocol, versions 1 and 2, with which a TCP proxy passes on its client's address.

use std::io;
use std::net::SocketAddr;

use proxy_header::{Error, ParseConfig, ProxyHeader};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

/// Maximum size of a PROXY header, in bytes, including any extensions.
pub(super) const MAX_HEADER_BYTES: usize = 1024;

/// Reads the PROXY header and nothing after it. Returns the client's address, or `None` for a
/// connection of the proxy itself, such as a health check.
///
/// # Errors
/// Fails with [`io::ErrorKind::InvalidData`] if the stream does not begin with a valid header.
pub(super) async fn read_source(stream: &mut TcpStream) -> io::Result<Option<SocketAddr>> {
    let config = ParseConfig { include_tlvs: false, allow_v1: true, allow_v2: true };
    let mut buffer = vec![0; MAX_HEADER_BYTES];
    let mut consumed = 0;

    while consumed < MAX_HEADER_BYTES {
        let peeked = stream.peek(buffer.get_mut(consumed..).unwrap_or_default()).await?;
        if peeked == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        let available = consumed.saturating_add(peeked);
        let parsed = ProxyHeader::parse(buffer.get(..available).unwrap_or_default(), config);
        let (end, source) = match parsed {
            Ok((header, end)) => {
                (end, Some(header.proxied_address().map(|addresses| addresses.source)))
            }
            Err(Error::BufferTooShort) => (available, None),
            Err(_) => break,
        };

        stream.read_exact(buffer.get_mut(consumed..end).unwrap_or_default()).await?;
        if let Some(source) = source {
            return Ok(source);
        }
        consumed = end;
    }

    Err(io::ErrorKind::InvalidData.into())
}
