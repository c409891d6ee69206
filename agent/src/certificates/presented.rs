//! Determines with a TLS handshake which certificate PostgreSQL presents. The server reports a failure to load its files only in its
//! log.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::tls::{ClientTls, Verify};
use ha_engine::settings::ServerAddress;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// The timeout of a comparison.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(1);
/// PostgreSQL's `SSLRequest` message.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

/// The certificate that a server presents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Presented {
    /// The certificate in the file.
    File,
    /// A different certificate, with this validity period.
    Other(Range<i64>),
}

/// Compares the certificate of the server at `address` with that in `file`. Returns `None` if either is unavailable.
pub(super) async fn compare(address: &ServerAddress, file: &Path) -> Option<Presented> {
    let file = file.to_owned();
    let compared = async {
        let on_disk = tokio::task::spawn_blocking(move || dcs_core::tls::validities(&file)).await.ok()?.ok()?;
        let presented = presented_validity(address).await?;
        Some(if on_disk.first() == Some(&presented) { Presented::File } else { Presented::Other(presented) })
    };
    tokio::time::timeout(COMPARE_TIMEOUT, compared).await.ok()?
}

/// Returns the validity period of the server's certificate. The handshake needs no login and no free connection slot, and adds nothing to
/// the server's log.
async fn presented_validity(address: &ServerAddress) -> Option<Range<i64>> {
    let host = match address.hosts.first()?.as_str() {
        "*" | "0.0.0.0" => "127.0.0.1",
        "::" => "::1",
        host => host,
    };
    let mut stream = dcs_core::names::connect(host, address.port).await.ok()?;
    stream.write_all(&SSL_REQUEST).await.ok()?;
    stream.read_u8().await.ok().filter(|response| *response == b'S')?;
    let config = ClientTls { verify: Verify::Nothing, ..ClientTls::default() }.config_like_libpq().ok()?;
    let name = ServerName::try_from(host.to_owned()).ok()?;
    let mut stream = tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, stream).await.ok()?;
    let validity = dcs_core::tls::validity_of(stream.get_ref().1.peer_certificates()?.first()?);
    // Closing with unread data would reset the connection, which the server logs.
    stream.shutdown().await.ok()?;
    let _ = stream.read_u8().await;
    validity
}
