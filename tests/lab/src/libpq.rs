//! Client connections through the system's libpq, so that workloads find the primary exactly as applications do.
//!
//! libpq applies `connect_timeout` only in its blocking interface, so each connection has its own thread. The library
//! is loaded at run time, so that the workspace builds on a machine without PostgreSQL.

#![allow(unsafe_code, reason = "libpq is a C library")]

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::BorrowedFd;
use std::sync::{Arc, LazyLock, Mutex, mpsc};
use std::time::Duration;
use std::{fmt, mem, ptr, thread};

use anyhow::{Context, Result, bail};
use nix::libc;
use tokio::sync::oneshot;

use crate::program::lock;
use crate::{Mono, Target};

/// Rows as text, with `None` for null.
pub type Rows = Vec<Vec<Option<String>>>;

/// A failed statement.
#[derive(Debug)]
pub struct Error {
    /// The SQLSTATE, or `None` if the error did not come from the server.
    pub code: Option<String>,
    message: String,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.code {
            Some(code) => write!(f, "{code}: {}", self.message),
            None => f.write_str(&self.message),
        }
    }
}

impl std::error::Error for Error {}

/// What libpq's notice callback has received on one connection.
#[derive(Debug, Default)]
struct Notices {
    /// Whether the server has sent a warning.
    warned: bool,
    /// The notices that arrived before the first warning, each with its arrival time on the monotonic clock.
    before_warning: Vec<(Mono, String)>,
}

/// A statement for the connection's thread, and the channel for its result.
type Request = (CString, oneshot::Sender<Result<Rows, Error>>);

/// An open connection.
#[derive(Debug)]
pub struct Connection {
    requests: mpsc::Sender<Request>,
    /// A duplicate of libpq's socket. Shutting it down interrupts a thread that is blocked in libpq.
    socket: TcpStream,
    notices: Arc<Mutex<Notices>>,
}

impl Connection {
    /// Connects as `postgres`. The timeout applies to each host, and is rounded to libpq's minimum of two seconds.
    ///
    /// # Errors
    /// libpq is not installed, or found no suitable server.
    pub async fn open(target: &Target, application: &str, timeout: Duration) -> Result<Connection> {
        let connect = |servers: &[SocketAddr], attributes| {
            Connection::connect(conninfo(servers, attributes, application, timeout))
        };
        match target {
            Target::Hosts(servers) => connect(servers, "read-write").await,
            Target::One(server) => connect(&[*server], "any").await,
            Target::Dsn(dsn) => Connection::connect(format!("{dsn} {}", login(application))).await,
            Target::AcrossUpgrade(servers) => {
                // Try all servers concurrently, each on its own, and use the first writable one.
                let attempts = servers
                    .iter()
                    .map(|server| Box::pin(connect(&[*server], "read-write")));
                let first = futures::future::select_ok(attempts);
                Ok(first.await?.0)
            }
        }
    }

    /// Connects to the writable one of `servers` with a password. Neither `user` nor `password` may need quoting.
    ///
    /// # Errors
    /// libpq is not installed, or no writable server accepted the login.
    pub async fn open_as(
        servers: &[SocketAddr],
        user: &str,
        password: &str,
        timeout: Duration,
    ) -> Result<Connection> {
        // libpq uses the last value of a repeated keyword.
        let conninfo = conninfo(servers, "read-write", user, timeout);
        Connection::connect(format!("{conninfo} user={user} password={password}")).await
    }

    /// Starts the connection's thread, which connects and then executes requests until the `Connection` is dropped.
    async fn connect(conninfo: String) -> Result<Connection> {
        let api = API
            .as_ref()
            .context("could not load libpq.so.5; run scripts/install-deps")?;
        let conninfo = CString::new(conninfo)?;
        let (opened, result) = oneshot::channel();
        thread::Builder::new().name("libpq".to_owned()).spawn(move || {
            let (requests, queue) = mpsc::channel::<Request>();
            let handle = Handle::connect(api, &conninfo);
            // If the caller is gone or the attempt failed, `requests` is dropped and the loop does not run.
            let _ = opened.send(handle.socket().map(|socket| Connection {
                requests,
                socket,
                notices: Arc::clone(&handle.notices),
            }));
            for (statement, reply) in queue {
                let _ = reply.send(handle.execute(&statement));
            }
        })?;
        result.await?
    }

    /// Runs one or more statements and returns the rows of all of them.
    ///
    /// # Errors
    /// The server reported an error, or the connection was lost.
    pub async fn query(&self, statement: &str) -> Result<Rows, Error> {
        let client_error = |message: &str| Error {
            code: None,
            message: message.to_owned(),
        };
        let statement =
            CString::new(statement).map_err(|_| client_error("statement contains a zero byte"))?;
        let (reply, result) = oneshot::channel();
        // A failed send drops `reply`, which the next line reports.
        let _ = self.requests.send((statement, reply));
        result
            .await
            .map_err(|_| client_error("connection thread exited"))?
    }

    /// Whether the server has sent a warning. A canceled wait for synchronous standbys succeeds with only a warning.
    pub fn warned(&self) -> bool {
        lock(&self.notices).warned
    }

    /// Removes and returns the notices received before the first warning, with their arrival times.
    pub fn take_notices(&self) -> Vec<(Mono, String)> {
        mem::take(&mut lock(&self.notices).before_warning)
    }
}

impl Drop for Connection {
    /// Disconnects like a killed client, which also wakes the thread. A cancel request would instead make a commit
    /// visible that no standby has.
    fn drop(&mut self) {
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

/// Builds a connection string. `attributes` is the value of `target_session_attrs`.
fn conninfo(servers: &[SocketAddr], attributes: &str, application: &str, timeout: Duration) -> String {
    assert!(!servers.is_empty(), "libpq would connect to its default socket");
    let list = |part: fn(&SocketAddr) -> String| servers.iter().map(part).collect::<Vec<_>>().join(",");
    format!(
        "host={} port={} target_session_attrs={attributes} connect_timeout={} {}",
        list(|server| server.ip().to_string()),
        list(|server| server.port().to_string()),
        timeout.as_secs().max(2),
        login(application),
    )
}

fn login(application: &str) -> String {
    // GSSAPI is off because the Kerberos library aborts if a thread uses it while the process exits.
    format!("user=postgres dbname=postgres application_name={application} gssencmode=disable")
}

/// A `PGconn`, confined to the thread that created it.
struct Handle {
    api: &'static Api,
    conn: Pointer,
    notices: Arc<Mutex<Notices>>,
}

impl Handle {
    fn connect(api: &'static Api, conninfo: &CStr) -> Handle {
        let notices = Arc::new(Mutex::new(Notices::default()));
        // SAFETY: `notices` outlives the connection. libpq treats a null connection as a failed one.
        unsafe {
            let conn = (api.PQconnectdb)(conninfo.as_ptr());
            (api.PQsetNoticeReceiver)(conn, receive_notice, Arc::as_ptr(&notices).cast_mut().cast());
            Handle { api, conn, notices }
        }
    }

    /// Returns a duplicate of the socket, or the reason why the connection failed.
    fn socket(&self) -> Result<TcpStream> {
        // SAFETY: `conn` is valid until `drop`, and its socket is open while the status is OK.
        unsafe {
            if (self.api.PQstatus)(self.conn) != CONNECTION_OK {
                bail!(self.last_error());
            }
            Ok(BorrowedFd::borrow_raw((self.api.PQsocket)(self.conn))
                .try_clone_to_owned()?
                .into())
        }
    }

    fn last_error(&self) -> String {
        // SAFETY: `conn` is valid until `drop`.
        let message = unsafe { text((self.api.PQerrorMessage)(self.conn)) }.unwrap_or_default();
        message.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    /// Sends `statement` and reads all its results. Returns the first error if there is one, and otherwise all rows.
    fn execute(&self, statement: &CStr) -> Result<Rows, Error> {
        let api = self.api;
        let (mut rows, mut error) = (Rows::new(), None);
        // SAFETY: `conn` is valid until `drop`. Each result is read within its bounds and copied before it is freed.
        unsafe {
            if (api.PQsendQuery)(self.conn, statement.as_ptr()) == 0 {
                return Err(Error {
                    code: None,
                    message: self.last_error(),
                });
            }
            loop {
                let result = (api.PQgetResult)(self.conn);
                if result.is_null() {
                    return error.map_or(Ok(rows), Err);
                }
                // libpq would return this result forever.
                assert!(
                    !COPYING.contains(&(api.PQresultStatus)(result)),
                    "COPY through the client is not supported"
                );
                if !matches!((api.PQresultStatus)(result), COMMAND_OK | TUPLES_OK) && error.is_none() {
                    error = Some(Error {
                        code: text((api.PQresultErrorField)(result, SQLSTATE)),
                        message: text((api.PQresultErrorField)(result, MESSAGE))
                            .unwrap_or_else(|| self.last_error()),
                    });
                }
                for row in 0..(api.PQntuples)(result) {
                    let value = |column| match (api.PQgetisnull)(result, row, column) {
                        0 => text((api.PQgetvalue)(result, row, column)),
                        _ => None,
                    };
                    rows.push((0..(api.PQnfields)(result)).map(value).collect());
                }
                (api.PQclear)(result);
            }
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        // SAFETY: this is the last use of `conn`.
        unsafe { (self.api.PQfinish)(self.conn) }
    }
}

/// The callback that libpq calls for each notice or warning. It records them in the connection's `Notices`.
unsafe extern "C" fn receive_notice(notices: Pointer, result: Pointer) {
    let Some(api) = API.as_ref() else { return };
    // SAFETY: libpq passes the pointer that `Handle::connect` registered, and a valid result.
    unsafe {
        let mut notices = lock(&*notices.cast::<Mutex<Notices>>());
        let field = |code| text((api.PQresultErrorField)(result, code)).unwrap_or_default();
        match field(SEVERITY).as_str() {
            "WARNING" => notices.warned = true,
            // libpq also delivers an error here if it arrives between statements.
            "NOTICE" | "INFO" if !notices.warned => {
                notices.before_warning.push((Mono::now(), field(MESSAGE)))
            }
            _ => {}
        }
    }
}

/// Copies a C string, or returns `None` for a null pointer.
///
/// # Safety
/// `string` is null or a C string.
unsafe fn text(string: *const c_char) -> Option<String> {
    // SAFETY: guaranteed by the caller.
    (!string.is_null()).then(|| unsafe { CStr::from_ptr(string) }.to_string_lossy().into_owned())
}

type Pointer = *mut c_void;
type NoticeReceiver = unsafe extern "C" fn(Pointer, Pointer);

const CONNECTION_OK: c_int = 0;
const COMMAND_OK: c_int = 1;
const TUPLES_OK: c_int = 2;
/// `PGRES_COPY_OUT`, `PGRES_COPY_IN` and `PGRES_COPY_BOTH`.
const COPYING: [c_int; 3] = [3, 4, 8];
/// The field codes for `PQresultErrorField`: the SQLSTATE, the primary message and the untranslated severity.
const SQLSTATE: c_int = b'C' as c_int;
const MESSAGE: c_int = b'M' as c_int;
const SEVERITY: c_int = b'V' as c_int;
const OPENSSL_INIT_NO_ATEXIT: u64 = 0x0008_0000;

/// The functions of libpq, loaded at first use, or `None` if the library or one of the functions is missing.
static API: LazyLock<Option<Api>> = LazyLock::new(|| {
    let api = Api::load()?;
    // OpenSSL's exit handler would free state that a connecting thread still uses.
    // SAFETY: the settings argument may be null.
    unsafe { (api.OPENSSL_init_crypto)(OPENSSL_INIT_NO_ATEXIT, ptr::null_mut()) };
    Some(api)
});

/// Defines `Api`, a table of the listed C functions, and `Api::load`, which looks them up in libpq at run time.
macro_rules! api {
    ($($name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        #[allow(non_snake_case, reason = "the fields are named after the C functions")]
        struct Api {
            $($name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
        }

        impl Api {
            fn load() -> Option<Api> {
                // SAFETY: the signatures match the C headers, and the library is never unloaded.
                unsafe {
                    let library = ptr::NonNull::new(libc::dlopen(c"libpq.so.5".as_ptr(), libc::RTLD_NOW))?;
                    Some(Api {
                        $($name: mem::transmute::<Pointer, Option<unsafe extern "C" fn($($argument),*) $(-> $result)?>>(
                            libc::dlsym(library.as_ptr(), concat!(stringify!($name), "\0").as_ptr().cast()),
                        )?,)*
                    })
                }
            }
        }
    };
}

api! {
    OPENSSL_init_crypto(u64, Pointer) -> c_int;
    PQconnectdb(*const c_char) -> Pointer;
    PQsetNoticeReceiver(Pointer, NoticeReceiver, Pointer) -> Pointer;
    PQstatus(Pointer) -> c_int;
    PQsocket(Pointer) -> c_int;
    PQerrorMessage(Pointer) -> *const c_char;
    PQsendQuery(Pointer, *const c_char) -> c_int;
    PQgetResult(Pointer) -> Pointer;
    PQresultStatus(Pointer) -> c_int;
    PQresultErrorField(Pointer, c_int) -> *const c_char;
    PQntuples(Pointer) -> c_int;
    PQnfields(Pointer) -> c_int;
    PQgetisnull(Pointer, c_int, c_int) -> c_int;
    PQgetvalue(Pointer, c_int, c_int) -> *const c_char;
    PQclear(Pointer);
    PQfinish(Pointer);
}
