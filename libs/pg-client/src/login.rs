//! Authenticates a connection, using only methods that the libpq options `require_auth`, `channel_binding` and
//! `sslcertmode` allow. The constants are the request codes of the protocol's `Authentication` messages.

use crate::conninfo::Host;
use crate::tls::Handshake;
use crate::{Connection, Error, Target};
use bytes::BytesMut;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{
    ChannelBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256,
};
use postgres_protocol::message::frontend;

const OK: u32 = 0;
const CLEARTEXT: u32 = 3;
const MD5: u32 = 5;
const GSS: u32 = 7;
const SSPI: u32 = 9;
const SASL: u32 = 10;
const SASL_CONTINUE: u32 = 11;
const SASL_FINAL: u32 = 12;

/// Responds to the server's requests up to `AuthenticationOk`. The password is used only after all of those libpq
/// options have been checked.
pub(crate) async fn authenticate(
    connection: &mut Connection,
    target: &Target,
    host: &Host,
    handshake: Handshake,
) -> Result<(), Error> {
    let (code, data) = request(connection).await?;
    let offers_binding = code == SASL && offers(&data, SCRAM_SHA_256_PLUS);
    let method = match code {
        OK => "none",
        CLEARTEXT => "password",
        MD5 => "md5",
        SASL if offers_binding || offers(&data, SCRAM_SHA_256) => "scram-sha-256",
        SASL if offers(&data, "OAUTHBEARER") => return Err(refuse("OAuth authentication is not supported")),
        GSS | SSPI => return Err(refuse("GSSAPI and SSPI authentication are not supported")),
        _ => return Err(refuse(format!("authentication method {code} is not supported"))),
    };
    if let Some(required) = target.get("require_auth")
        && !allows(required, method)
    {
        return Err(refuse(format!(
            "authentication method requirement \"{required}\" failed: server requested \"{method}\""
        )));
    }
    if target.get("sslcertmode") == Some("require") && !handshake.sent_certificate {
        return Err(refuse(
            "sslcertmode is \"require\", but the server requested no client certificate or none is available",
        ));
    }
    // Bind the login to the TLS certificate if both sides can. Otherwise SCRAM reports whether the client could have.
    let binding_mode = target.get("channel_binding");
    let (mechanism, binding) = match handshake.end_point.filter(|_| binding_mode != Some("disable")) {
        Some(hash) if offers_binding => (SCRAM_SHA_256_PLUS, ChannelBinding::tls_server_end_point(hash)),
        _ if binding_mode == Some("require") => {
            return Err(refuse(
                "channel binding is required, but the server did not use it",
            ));
        }
        Some(_) => (SCRAM_SHA_256, ChannelBinding::unrequested()),
        None => (SCRAM_SHA_256, ChannelBinding::unsupported()),
    };
    if code == OK {
        return Ok(());
    }
    let password = target.password(host);
    let password = password.ok_or_else(|| refuse("the server requires a password, but none was supplied"))?;
    let mut message = BytesMut::new();
    if code == SASL {
        let mut scram = ScramSha256::new(password.as_bytes(), binding);
        frontend::sasl_initial_response(mechanism, scram.message(), &mut message)?;
        connection.send(&message).await?;
        scram.update(&expect(connection, SASL_CONTINUE).await?)?;
        message.clear();
        frontend::sasl_response(scram.message(), &mut message)?;
        connection.send(&message).await?;
        scram.finish(&expect(connection, SASL_FINAL).await?)?;
    } else {
        let response = match (code, data.first_chunk::<4>()) {
            (CLEARTEXT, _) => password,
            (_, Some(salt)) => md5_hash(target.user().as_bytes(), password.as_bytes(), *salt),
            (_, None) => return Err(Error::unexpected(b'R')),
        };
        frontend::password_message(response.as_bytes(), &mut message)?;
        connection.send(&message).await?;
    }
    expect(connection, OK).await.map(drop)
}

/// Whether a valid `require_auth` list allows `method`. A list whose entries start with `!` names the forbidden
/// methods.
fn allows(list: &str, method: &str) -> bool {
    let listed = list
        .split(',')
        .any(|entry| entry.trim_start_matches('!') == method);
    listed != list.starts_with('!')
}

/// Whether the server's NUL-separated list of SASL mechanisms contains `name`.
fn offers(mechanisms: &[u8], name: &str) -> bool {
    mechanisms
        .split(|byte| *byte == 0)
        .any(|offered| offered == name.as_bytes())
}

fn refuse(why: impl Into<String>) -> Error {
    Error::Authentication(why.into())
}

/// The code and the data of the next authentication request.
pub(crate) async fn request(connection: &mut Connection) -> Result<(u32, Vec<u8>), Error> {
    let kind = connection.receive().await?;
    match connection.body().split_first_chunk::<4>() {
        Some((code, data)) if kind == b'R' => Ok((u32::from_be_bytes(*code), data.to_vec())),
        _ => Err(Error::unexpected(kind)),
    }
}

async fn expect(connection: &mut Connection, expected: u32) -> Result<Vec<u8>, Error> {
    match request(connection).await? {
        (code, data) if code == expected => Ok(data),
        _ => Err(refuse("server did not complete authentication")),
    }
}
