//! Parser for connection URIs: `postgresql://[user[:password]@][host][:port][,...][/dbname][?name=value&...]`

use crate::conninfo::error::ConninfoError;
use crate::conninfo::options::Options;

/// Strips the URI scheme. Returns `None` if the text is not a URI.
pub(crate) fn without_scheme(text: &str) -> Option<&str> {
    text.strip_prefix("postgresql://")
        .or_else(|| text.strip_prefix("postgres://"))
}

/// Splits `text` before the first occurrence of any character in `ends`.
fn split_before<'a>(text: &'a str, ends: &[char]) -> (&'a str, &'a str) {
    text.split_at(text.find(ends).unwrap_or(text.len()))
}

pub(crate) fn parse(uri: &str) -> Result<Options, ConninfoError> {
    let mut options = Options::default();
    let mut rest = without_scheme(uri).unwrap_or(uri);
    let (credentials, after) = split_before(rest, &['@', '/']);
    if let Some(after) = after.strip_prefix('@') {
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        for (name, value) in [("user", user), ("password", password)] {
            set_decoded(&mut options, name, value)?;
        }
        rest = after;
    }
    let (mut hosts, mut ports) = (Vec::new(), Vec::new());
    loop {
        let (host, after) = host(uri, rest)?;
        let (port, after) = match after.strip_prefix(':') {
            Some(after) => split_before(after, &['/', '?', ',']),
            None => ("", after),
        };
        hosts.push(host);
        ports.push(port);
        match after.strip_prefix(',') {
            Some(next) => rest = next,
            None => {
                rest = after;
                break;
            }
        }
    }
    set_decoded(&mut options, "host", &hosts.join(","))?;
    set_decoded(&mut options, "port", &ports.join(","))?;
    if let Some(after) = rest.strip_prefix('/') {
        let (dbname, after) = split_before(after, &['?']);
        set_decoded(&mut options, "dbname", dbname)?;
        rest = after;
    }
    parameters(rest.strip_prefix('?').unwrap_or_default(), &mut options)?;
    Ok(options)
}

/// Splits off one host, without the brackets of an IPv6 address.
fn host<'a>(uri: &str, rest: &'a str) -> Result<(&'a str, &'a str), ConninfoError> {
    let Some(address) = rest.strip_prefix('[') else {
        return Ok(split_before(rest, &[':', '/', '?', ',']));
    };
    let (address, after) = address
        .split_once(']')
        .ok_or_else(|| ConninfoError::UnterminatedBracket(uri.to_owned()))?;
    if address.is_empty() {
        return Err(ConninfoError::EmptyAddress(uri.to_owned()));
    }
    match after.chars().next() {
        None | Some(':' | '/' | '?' | ',') => Ok((address, after)),
        Some(found) => Err(ConninfoError::AfterBracket {
            found,
            at: uri.len() - after.len() + 1,
            uri: uri.to_owned(),
        }),
    }
}

fn parameters(mut rest: &str, options: &mut Options) -> Result<(), ConninfoError> {
    while !rest.is_empty() {
        let (pair, after) = rest.split_once('&').unwrap_or((rest, ""));
        let (name, value) = pair
            .split_once('=')
            .ok_or_else(|| ConninfoError::NoParameterValue(pair.to_owned()))?;
        if value.contains('=') {
            return Err(ConninfoError::ExtraEqualSign(name.to_owned()));
        }
        let (name, value) = (decoded(name, name)?, decoded(name, value)?);
        // JDBC's spelling of `sslmode=require`.
        let (name, value) = match (name.as_str(), value.as_str()) {
            ("ssl", "true") => ("sslmode".to_owned(), "require".to_owned()),
            _ => (name, value),
        };
        options
            .set(&name, value)
            .map_err(|_| ConninfoError::UnknownParameter(name))?;
        rest = after;
    }
    Ok(())
}

/// Decodes `value` and sets the option, unless the value is empty.
fn set_decoded(options: &mut Options, name: &str, value: &str) -> Result<(), ConninfoError> {
    match value.is_empty() {
        true => Ok(()),
        false => options.set(name, decoded(name, value)?),
    }
}

/// Decodes percent escapes. Surrounding spaces are ignored, and inner spaces are an error.
fn decoded(name: &str, text: &str) -> Result<String, ConninfoError> {
    let original = || text.to_owned();
    let mut bytes = text.trim_matches(' ').bytes();
    let mut value = Vec::new();
    while let Some(byte) = bytes.next() {
        value.push(match byte {
            b' ' => return Err(ConninfoError::Spaces(original())),
            b'%' => {
                let mut digit = || char::from(bytes.next()?).to_digit(16);
                let code = digit().zip(digit()).map(|(high, low)| high * 16 + low);
                match code.and_then(|code| u8::try_from(code).ok()) {
                    None => return Err(ConninfoError::BadToken(original())),
                    Some(0) => return Err(ConninfoError::Nul(original())),
                    Some(code) => code,
                }
            }
            byte => byte,
        });
    }
    String::from_utf8(value).map_err(|_| ConninfoError::NotUtf8(name.to_owned()))
}
