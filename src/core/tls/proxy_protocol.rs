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

    // The TLS handshake follows the header and must stay in the socket. Bytes are therefore peeked
    // first, and consumed only once they are known to belong to the header.
    while consumed < MAX_HEADER_BYTES {
        // The ranges in this loop all lie within `buffer`, because `peek` returns no more than
        // fits, and the header ends within the peeked bytes.
        let peeked = stream.peek(buffer.get_mut(consumed..).unwrap_or_default()).await?;
        if peeked == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        let available = consumed.saturating_add(peeked);
        match ProxyHeader::parse(buffer.get(..available).unwrap_or_default(), config) {
            Ok((header, end)) => {
                let source = header.proxied_address().map(|addresses| addresses.source);
                stream.read_exact(buffer.get_mut(consumed..end).unwrap_or_default()).await?;
                return Ok(source);
            }
            Err(Error::BufferTooShort) => {}
            Err(_) => break,
        }

        // The header is incomplete, so all peeked bytes belong to it. Consuming them makes the next
        // `peek` wait for new bytes.
        stream.read_exact(buffer.get_mut(consumed..available).unwrap_or_default()).await?;
        consumed = available;
    }

    Err(io::ErrorKind::InvalidData.into())
}
