//! Differential tests against the real libpq: both must parse a string to the same options, or both must reject it.
#![expect(unsafe_code, reason = "the tests call libpq through its C interface")]

mod outcomes;

use pg_client::conninfo::{ConninfoError, Environment, Options, check, effective_options};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// `PQconninfoOption` of libpq-fe.h.
#[repr(C)]
struct ConninfoOption {
    keyword: *const c_char,
    /// The environment variable that supplies the option if it is not set.
    variable: *const c_char,
    /// The compiled-in default value.
    compiled: *const c_char,
    value: *const c_char,
    label: *const c_char,
    display_char: *const c_char,
    size: c_int,
}

type GetNumber = unsafe extern "C" fn(*const c_void) -> c_int;
type GetText = unsafe extern "C" fn(*const c_void) -> *const c_char;

/// Function pointers into a dynamically loaded libpq, and its version number.
struct Libpq {
    parse: unsafe extern "C" fn(*const c_char, *mut *mut c_char) -> *mut ConninfoOption,
    free: unsafe extern "C" fn(*mut ConninfoOption),
    free_text: unsafe extern "C" fn(*mut c_void),
    connect: unsafe extern "C" fn(*const c_char) -> *mut c_void,
    message: unsafe extern "C" fn(*const c_void) -> *const c_char,
    finish: unsafe extern "C" fn(*mut c_void),
    status: GetNumber,
    ssl_in_use: GetNumber,
    port: GetText,
    version: c_int,
}

/// Returns the libraries to try: the one that `PGCTL_TEST_LIBPQ` names, then the system's.
fn candidates() -> Vec<PathBuf> {
    let named = std::env::var_os("PGCTL_TEST_LIBPQ").map(PathBuf::from);
    named.into_iter().chain(["libpq.so.5".into()]).collect()
}

/// Returns libpq if it is version 18 or later. Tests return early on `None`.
fn libpq_18() -> Option<&'static Libpq> {
    let reason = "PGCTL_TEST_LIBPQ does not name libpq 18 or later";
    libpq().filter(|libpq| test_support::require("libpq-18", libpq.version >= 180_000, reason))
}

fn libpq() -> Option<&'static Libpq> {
    static LIBPQ: OnceLock<Option<Libpq>> = OnceLock::new();
    LIBPQ
        .get_or_init(|| {
            let found = candidates().into_iter().find_map(|file| load(&file));
            if found.is_none() {
                test_support::skip("libpq", "could not load libpq.so.5");
            }
            found
        })
        .as_ref()
}

fn load(file: &Path) -> Option<Libpq> {
    let file = CString::new(file.to_str()?).ok()?;
    // SAFETY: the functions have the types that libpq-fe.h gives them, and the library is never unloaded.
    unsafe {
        let library = libc::dlopen(file.as_ptr(), libc::RTLD_NOW);
        let symbol = |name: &CStr| {
            let symbol = (!library.is_null()).then(|| libc::dlsym(library, name.as_ptr()))?;
            (!symbol.is_null()).then_some(symbol)
        };
        let version: extern "C" fn() -> c_int = std::mem::transmute(symbol(c"PQlibVersion")?);
        Some(Libpq {
            parse: std::mem::transmute::<
                *mut c_void,
                unsafe extern "C" fn(*const c_char, *mut *mut c_char) -> *mut ConninfoOption,
            >(symbol(c"PQconninfoParse")?),
            free: std::mem::transmute::<*mut c_void, unsafe extern "C" fn(*mut ConninfoOption)>(symbol(
                c"PQconninfoFree",
            )?),
            free_text: std::mem::transmute::<*mut c_void, unsafe extern "C" fn(*mut c_void)>(symbol(
                c"PQfreemem",
            )?),
            connect: std::mem::transmute::<*mut c_void, unsafe extern "C" fn(*const c_char) -> *mut c_void>(
                symbol(c"PQconnectdb")?,
            ),
            message: std::mem::transmute::<*mut c_void, unsafe extern "C" fn(*const c_void) -> *const c_char>(
                symbol(c"PQerrorMessage")?,
            ),
            finish: std::mem::transmute::<*mut c_void, unsafe extern "C" fn(*mut c_void)>(symbol(
                c"PQfinish",
            )?),
            status: std::mem::transmute::<*mut c_void, GetNumber>(symbol(c"PQstatus")?),
            ssl_in_use: std::mem::transmute::<*mut c_void, GetNumber>(symbol(c"PQsslInUse")?),
            port: std::mem::transmute::<*mut c_void, GetText>(symbol(c"PQport")?),
            version: version(),
        })
    }
}

/// The option values by keyword, or the error message.
type Parsed = Result<BTreeMap<String, Vec<u8>>, String>;

fn parse_with_libpq(libpq: &Libpq, text: &str) -> Parsed {
    let text = CString::new(text).expect("the string should contain no NUL");
    let mut error_message = std::ptr::null_mut();
    let mut found = BTreeMap::new();
    // SAFETY: the array ends with an entry whose keyword is null. All strings are NUL-terminated, and are copied before
    // they are freed.
    unsafe {
        let rows = (libpq.parse)(text.as_ptr(), &raw mut error_message);
        if rows.is_null() {
            let message = CStr::from_ptr(error_message).to_string_lossy().trim().to_owned();
            (libpq.free_text)(error_message.cast());
            return Err(message);
        }
        let mut row = rows;
        while !(*row).keyword.is_null() {
            if !(*row).value.is_null() {
                let text = |text| CStr::from_ptr(text);
                let keyword = text((*row).keyword).to_string_lossy().into_owned();
                found.insert(keyword, text((*row).value).to_bytes().to_vec());
            }
            row = row.add(1);
        }
        (libpq.free)(rows);
    }
    Ok(found)
}

/// Asserts that pgctl and libpq parse `text` alike. Each early `Ok` skips a case that cannot be compared.
fn compare(text: &str) -> Result<(), TestCaseError> {
    let Some(libpq) = libpq() else { return Ok(()) };
    // A C string cannot contain a NUL, and libpq before 18 keeps spaces in a URI.
    if text.contains('\0') || (libpq.version < 180_000 && text.contains(' ') && text.contains("://")) {
        return Ok(());
    }
    let ours = Options::parse(text);
    // pgctl rejects values that do not decode to UTF-8, whereas libpq accepts any bytes.
    if matches!(ours, Err(ConninfoError::NotUtf8(_))) {
        return Ok(());
    }
    let ours: Parsed = ours
        .map(|options| {
            let pairs = options.iter();
            pairs
                .map(|(keyword, value)| (keyword.name.to_owned(), value.as_bytes().to_vec()))
                .collect()
        })
        .map_err(|error| error.to_string());
    let theirs = parse_with_libpq(libpq, text);
    // libpq's message may quote just the first byte of a multibyte character, which decodes as U+FFFD. In that case,
    // any error from pgctl counts as a match.
    let theirs = match theirs {
        Err(why) if why.contains('\u{fffd}') => Err(ours.clone().err().unwrap_or(why)),
        theirs => theirs,
    };
    // An older libpq knows fewer keywords, so it may reject a string that pgctl accepts.
    if libpq.version < 180_000 && theirs.is_err() && ours.is_ok() {
        return Ok(());
    }
    prop_assert_eq!(ours, theirs, "{:?}", text);
    Ok(())
}

#[test]
fn parses_examples_and_edge_cases_like_libpq() {
    for text in [
        "",
        " \t\n",
        "host=localhost port=5432 dbname=mydb connect_timeout=10",
        "host = 'a b' user='o\\'neil' password=a\\ b\\\\",
        "host=",
        "host= port=5",
        "host='' user=x",
        "host='x'port=5",
        "dbname",
        "dbname x",
        "dbname = ",
        "= x",
        "a=b",
        "host='x",
        "host='x\\",
        "host=x\\",
        "host=a host=b",
        "requiressl=1",
        "requiressl=0 sslmode=disable",
        "postgresql://",
        "postgres://localhost",
        "postgresql://localhost:5433/mydb",
        "postgresql://user@localhost",
        "postgresql://user:secret@localhost/?a=b",
        "postgresql://other@localhost/otherdb?connect_timeout=10&application_name=myapp",
        "postgresql://host1:123,host2:456/somedb?target_session_attrs=any&application_name=myapp",
        "postgresql:///mydb?host=localhost&port=5433",
        "postgresql://[2001:db8::1234]/database",
        "postgresql://[::1]x",
        "postgresql://[]",
        "postgresql://[::1",
        "postgresql://%2Fvar%2Flib%2Fpostgresql/dbname",
        "postgresql://user%3@h",
        "postgresql://u%00@h",
        "postgresql://u:p:q@h@i/d",
        "postgresql://:@h",
        "postgresql://@",
        "postgresql://h,,i:5,/d",
        "postgresql://h:/d",
        "postgresql://h?",
        "postgresql://h?&",
        "postgresql://h?user",
        "postgresql://h?user=a=b",
        "postgresql://h?user=a&&port=5",
        "postgresql://h?ssl=true",
        "postgresql://h?ssl=false",
        "postgresql://h?requiressl=1",
        "postgresql://h/a/b?c",
        "postgresql:// h /d",
        "postgresql://h/a b",
        "postgresql://h? user = ann ",
        "POSTGRESQL://h",
        "postgresql:/h",
    ] {
        compare(text).unwrap_or_else(|error| panic!("{error}"));
    }
}

#[test]
fn every_keyword_of_the_newest_libpq_is_known() {
    let Some(libpq) = libpq_18() else {
        return;
    };
    // Parsing an empty string yields every keyword, with its environment variable and its default.
    let empty = CString::new("").expect("the string should contain no NUL");
    let mut keywords = Vec::new();
    // SAFETY: as in `parse_with_libpq`.
    unsafe {
        let rows = (libpq.parse)(empty.as_ptr(), std::ptr::null_mut());
        let mut row = rows;
        while !(*row).keyword.is_null() {
            let text = |text: *const c_char| match text.is_null() {
                true => None,
                false => Some(CStr::from_ptr(text).to_string_lossy().into_owned()),
            };
            keywords.push((
                text((*row).keyword).expect("the keyword should not be null"),
                text((*row).variable),
                text((*row).compiled),
            ));
            row = row.add(1);
        }
        (libpq.free)(rows);
    }
    for (name, variable, default) in keywords {
        let known = pg_client::conninfo::keyword(&name).unwrap_or_else(|| panic!("{name} is not known"));
        assert_eq!(known.variable, variable.as_deref(), "{name}");
        // pgctl's default is that of a libpq built without GSSAPI.
        if name != "gssencmode" {
            assert_eq!(known.default, default.as_deref(), "{name}");
        }
    }
}

/// Returns the error with which libpq rejects the options before connecting, or `None` if it attempts to connect.
fn libpq_validation_error(libpq: &Libpq, text: &str) -> Option<String> {
    let text = CString::new(text).expect("the string should contain no NUL");
    // SAFETY: the message is copied before its connection is freed.
    let message = unsafe {
        let connection = (libpq.connect)(text.as_ptr());
        let message = CStr::from_ptr((libpq.message)(connection))
            .to_string_lossy()
            .trim()
            .to_owned();
        (libpq.finish)(connection);
        message
    };
    (!message.starts_with("connection to server")).then_some(message)
}

#[test]
fn validates_option_values_like_libpq() {
    let Some(libpq) = libpq_18() else {
        return;
    };
    let nowhere = Path::new("/nowhere");
    let environment = Environment::new([("HOME".to_owned(), "/nowhere".to_owned())], "ann", nowhere);
    for text in [
        "",
        "sslmode=Require",
        "sslmode=verify",
        "sslmode=''",
        "channel_binding=on",
        "target_session_attrs=master",
        "target_session_attrs=prefer-standby",
        "load_balance_hosts=yes",
        "load_balance_hosts=random",
        "gssencmode=on",
        "sslcertmode=yes",
        "sslnegotiation=tls",
        "sslnegotiation=direct",
        "sslnegotiation=direct sslmode=allow",
        "sslnegotiation=direct sslmode=require",
        "sslrootcert=system sslmode=require",
        "sslrootcert=system sslmode=verify-full",
        "ssl_min_protocol_version=tlsv1.3",
        "ssl_min_protocol_version=1.3",
        "ssl_max_protocol_version=TLSv1.1",
        "ssl_max_protocol_version=TLSv2",
        "ssl_min_protocol_version=TLSv1.3 ssl_max_protocol_version=TLSv1.2",
        "min_protocol_version=3.1",
        "min_protocol_version=3.2",
        "max_protocol_version=4",
        "max_protocol_version=latest",
        "min_protocol_version=latest max_protocol_version=3.0",
        "require_auth=scram-sha-256",
        "require_auth=scram-sha-256,md5",
        "require_auth=!md5,!password",
        "require_auth=md5,!password",
        "require_auth=!md5,password",
        "require_auth=md5,md5",
        "require_auth=!md5,!md5",
        "require_auth=none,md5",
        "require_auth=kerberos",
        "require_auth=,",
        "require_auth=!",
        "connect_timeout=soon",
        "connect_timeout=' 5 '",
        "connect_timeout=5s",
        "connect_timeout=99999999999",
    ] {
        // The socket directory does not exist, so valid options end in a connection error.
        let text = format!("host=/nowhere {text}");
        let options = effective_options(
            &Options::parse(&text).expect("the connection string should be valid"),
            &environment,
        )
        .expect("valid options");
        let ours = check(&options).err().map(|error| error.to_string());
        let theirs = libpq_validation_error(libpq, &text);
        if text.ends_with("sslmode=''") {
            // Known difference: pgctl treats an empty value as unset.
            assert!(ours.is_none() && theirs.is_some(), "{ours:?}, {theirs:?}");
        } else if text.contains("connect_timeout") {
            // libpq parses the timeout only after it has found a socket, so there is nothing to compare with.
            assert_eq!(ours.is_none(), text.ends_with("' 5 '"), "{text}");
        } else {
            // The messages differ in quoting, and in whether they repeat a method's "!".
            let words = |message: String| message.replace(['"', '!'], "");
            assert_eq!(ours.map(words), theirs.map(words), "{text}");
        }
    }
}

/// Generates connection strings in both syntaxes: keyword/value pairs and URIs.
fn any_string() -> impl Strategy<Value = String> {
    let keyword = || {
        prop_oneof![
            Just("host"),
            Just("port"),
            Just("user"),
            Just("password"),
            Just("dbname"),
            Just("sslmode"),
            Just("options"),
            Just("ssl"),
            Just("requiressl"),
            Just("nonsense"),
            Just(""),
        ]
    };
    let value = || {
        prop_oneof![
            "[a-z0-9./:@-]{0,8}",
            Just("'a b'".to_owned()),
            Just("%41%2f".to_owned()),
            Just("true".to_owned()),
            Just("a\\'b".to_owned()),
            Just("ä".to_owned()),
        ]
    };
    let pairs = || proptest::collection::vec((keyword(), value()), 0..4);
    let words = pairs().prop_map(|pairs| {
        let words = pairs.iter().map(|(name, value)| format!("{name}={value}"));
        words.collect::<Vec<_>>().join(" ")
    });
    // The parts of a URI are the user and password, the hosts and ports, the database, and the parameters.
    let uri = (
        "[a-z:%0-9]{0,6}@?",
        "(\\[::1\\]|[a-z0-9.]{0,5})(:[0-9]{0,4})?(,[a-z]{0,3}(:[0-9]{1,4})?)?",
        "(/[a-z%0-9]{0,4})?",
        pairs(),
    );
    let uri = uri.prop_map(|(user, hosts, dbname, pairs)| {
        let parameters: Vec<String> = pairs
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        let parameters = match parameters.is_empty() {
            true => String::new(),
            false => format!("?{}", parameters.join("&")),
        };
        format!("postgresql://{user}{hosts}{dbname}{parameters}")
    });
    prop_oneof![words, uri]
}

proptest! {
    #[test]
    fn parses_random_and_corrupted_strings_like_libpq(
        (text, mangled) in any_string().prop_flat_map(|text| (Just(text.clone()), mangled::text(&text))),
    ) {
        compare(&text)?;
        // `mangled` is a randomly corrupted copy of `text`.
        compare(&mangled)?;
    }
}
