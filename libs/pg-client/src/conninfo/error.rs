//! Errors in connection strings.

/// The reason why a connection string is rejected. The messages match libpq's, so that users can search for them.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConninfoError {
    #[error("missing \"=\" after \"{0}\" in connection info string")]
    NoEqualSign(String),
    #[error("unterminated quoted string in connection info string")]
    UnterminatedQuote,
    #[error("invalid connection option \"{0}\"")]
    UnknownOption(String),
    #[error("invalid URI query parameter: \"{0}\"")]
    UnknownParameter(String),
    #[error("extra key/value separator \"=\" in URI query parameter: \"{0}\"")]
    ExtraEqualSign(String),
    #[error("missing key/value separator \"=\" in URI query parameter: \"{0}\"")]
    NoParameterValue(String),
    #[error("invalid percent-encoded token: \"{0}\"")]
    BadToken(String),
    #[error("forbidden value %00 in percent-encoded value: \"{0}\"")]
    Nul(String),
    #[error("unexpected spaces found in \"{0}\", use percent-encoded spaces (%20) instead")]
    Spaces(String),
    #[error("end of string reached when looking for matching \"]\" in IPv6 host address in URI: \"{0}\"")]
    UnterminatedBracket(String),
    #[error("IPv6 host address may not be empty in URI: \"{0}\"")]
    EmptyAddress(String),
    #[error("unexpected character \"{found}\" at position {at} in URI (expected \":\" or \"/\"): \"{uri}\"")]
    AfterBracket { found: char, at: usize, uri: String },
    /// libpq accepts arbitrary bytes, but this crate stores values as strings.
    #[error("the value of \"{0}\" is not UTF-8")]
    NotUtf8(String),
    #[error("definition of service \"{0}\" not found")]
    NoService(String),
    #[error("service file \"{0}\" not found")]
    NoServiceFile(String),
    #[error("service file \"{0}\" exceeds the size limit of 16 MiB")]
    ServiceFileTooLarge(String),
    #[error("line {line} too long in service file \"{file}\"")]
    ServiceLine { file: String, line: usize },
    #[error("syntax error in service file \"{file}\", line {line}")]
    ServiceSyntax { file: String, line: usize },
    #[error("nested service specifications not supported in service file \"{file}\", line {line}")]
    NestedService { file: String, line: usize },
    #[error("LDAP look-ups are not supported: service file \"{file}\", line {line}")]
    Ldap { file: String, line: usize },
    #[error("could not match {given} {what} to {wanted} {to}")]
    ListLengthMismatch {
        given: usize,
        what: &'static str,
        wanted: usize,
        to: &'static str,
    },
    #[error("invalid port number: \"{0}\"")]
    Port(String),
    #[error("invalid {name} value: \"{value}\"")]
    Choice { name: &'static str, value: String },
    #[error("invalid integer value \"{value}\" for connection option \"{name}\"")]
    Number { name: &'static str, value: String },
    #[error(
        "weak sslmode \"{0}\" may not be used with sslnegotiation=direct (use \"require\", \"verify-ca\", or \"verify-full\")"
    )]
    WeakForDirect(String),
    #[error("weak sslmode \"{0}\" may not be used with sslrootcert=system (use \"verify-full\")")]
    WeakForSystem(String),
    #[error("invalid SSL protocol version range")]
    TlsRange,
    #[error("min_protocol_version is greater than max_protocol_version")]
    ProtocolRange,
    #[error("negative require_auth method \"{0}\" cannot be mixed with non-negative methods")]
    NegativeAuthMethod(String),
    #[error("require_auth method \"{0}\" cannot be mixed with negative methods")]
    PositiveAuthMethod(String),
    #[error("require_auth method \"{0}\" is specified more than once")]
    DuplicateAuthMethod(String),
    /// The value is valid in libpq, but not implemented here.
    #[error(
        "connection option \"{0}\" is not supported with this value; remove the option or its PG* variable"
    )]
    Unsupported(&'static str),
}

impl ConninfoError {
    pub(crate) fn choice(name: &'static str, value: &str) -> ConninfoError {
        ConninfoError::Choice {
            name,
            value: value.to_owned(),
        }
    }
}
