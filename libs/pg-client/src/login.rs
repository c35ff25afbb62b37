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
    check_requirements(target, method_name(code, &data)?, &handshake)?;
    let scram = choose_scram_variant(target, handshake, code, &data)?;
    if code == OK {
        return Ok(());
    }

    let password = target.password(host);
    let password = password.ok_or_else(|| refuse("the server requires a password, but none was supplied"))?;
    match code {
        SASL => exchange_scram(connection, &password, scram).await?,
        CLEARTEXT => send_password(connection, &password).await?,
        // Only MD5 remains, because `method_name` has rejected the other codes.
        _ => {
            let salt = data.first_chunk::<4>().ok_or_else(|| Error::unexpected(b'R'))?;
            let hash = md5_hash(target.user().as_bytes(), password.as_bytes(), *salt);
            send_password(connection, &hash).await?;
        }
    }
    expect(connection, OK).await.map(drop)
}

/// Returns the name that `require_auth` has for the requested method. Fails if the method is not supported.
fn method_name(code: u32, data: &[u8]) -> Result<&'static str, Error> {
    match code {
        OK => Ok("none"),
        CLEARTEXT => Ok("password"),
        MD5 => Ok("md5"),
        SASL if offers(data, SCRAM_SHA_256_PLUS) || offers(data, SCRAM_SHA_256) => Ok("scram-sha-256"),
        SASL if offers(data, "OAUTHBEARER") => Err(refuse("OAuth authentication is not supported")),
        GSS | SSPI => Err(refuse("GSSAPI and SSPI authentication are not supported")),
        _ => Err(refuse(format!("authentication method {code} is not supported"))),
    }
}

/// Enforces `require_auth` and `sslcertmode`.
fn check_requirements(target: &Target, method: &str, handshake: &Handshake) -> Result<(), Error> {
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
    Ok(())
}

/// SCRAM with or without channel binding.
struct ScramVariant {
    mechanism: &'static str,
    binding: ChannelBinding,
}

/// Binds the login to the TLS certificate if both sides can. Otherwise SCRAM reports whether the client could have.
/// This also enforces `channel_binding=require`, so it applies to every method.
fn choose_scram_variant(
    target: &Target,
    handshake: Handshake,
    code: u32,
    data: &[u8],
) -> Result<ScramVariant, Error> {
    let offers_binding = code == SASL && offers(data, SCRAM_SHA_256_PLUS);
    let binding_mode = target.get("channel_binding");
    let certificate_hash = handshake.end_point.filter(|_| binding_mode != Some("disable"));
    let (mechanism, binding) = match certificate_hash {
        Some(hash) if offers_binding => (SCRAM_SHA_256_PLUS, ChannelBinding::tls_server_end_point(hash)),
        _ if binding_mode == Some("require") => {
            return Err(refuse(
                "channel binding is required, but the server did not use it",
            ));
        }
        Some(_) => (SCRAM_SHA_256, ChannelBinding::unrequested()),
        None => (SCRAM_SHA_256, ChannelBinding::unsupported()),
    };
    Ok(ScramVariant { mechanism, binding })
}

async fn exchange_scram(
    connection: &mut Connection,
    password: &str,
    variant: ScramVariant,
) -> Result<(), Error> {
    let mut scram = ScramSha256::new(password.as_bytes(), variant.binding);
    let mut message = BytesMut::new();
    frontend::sasl_initial_response(variant.mechanism, scram.message(), &mut message)?;
    connection.send(&message).await?;
    scram.update(&expect(connection, SASL_CONTINUE).await?)?;

    message.clear();
    frontend::sasl_response(scram.message(), &mut message)?;
    connection.send(&message).await?;
    scram.finish(&expect(connection, SASL_FINAL).await?)?;
    Ok(())
}

/// Sends a `PasswordMessage` with a cleartext password or an MD5 hash.
async fn send_password(connection: &mut Connection, response: &str) -> Result<(), Error> {
    let mut message = BytesMut::new();
    frontend::password_message(response.as_bytes(), &mut message)?;
    connection.send(&message).await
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
