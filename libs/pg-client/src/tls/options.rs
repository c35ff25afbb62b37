//! The TLS options of a connection string, and libpq's default locations for the files that they omit.

use crate::tls::connector::{ClientIdentity, TlsParams};
use crate::tls::{Tls, Verification};
use pkcs8::{EncryptedPrivateKeyInfoRef, SecretDocument};
use rustls::SupportedProtocolVersion;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::version::{TLS12, TLS13};
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use webpki::{CertRevocationList, OwnedCertRevocationList};

/// The reason why the TLS options or files are unusable.
#[derive(Debug, Clone, thiserror::Error)]
pub enum TlsError {
    #[error("{0}")]
    Unusable(String),
    #[error("{}: {why}", .file.display())]
    File { file: PathBuf, why: String },
    #[error(
        "root certificate file {:?} does not exist; export the cluster's CA with \"pgctl dsn --tls \
         FILE\", specify another file with sslrootcert, or disable server verification with \
         sslmode=require",
        .0.display().to_string()
    )]
    NoRootCertificate(PathBuf),
}

impl From<rustls::Error> for TlsError {
    fn from(error: rustls::Error) -> TlsError {
        TlsError::Unusable(error.to_string())
    }
}

/// The TLS options of a connection string, under libpq's names; `None` if unset.
#[derive(Clone, Default)]
pub struct TlsOptions {
    pub sslrootcert: Option<String>,
    pub sslcert: Option<String>,
    pub sslkey: Option<String>,
    pub sslpassword: Option<String>,
    pub sslcertmode: Option<String>,
    pub sslcrl: Option<String>,
    pub sslcrldir: Option<String>,
    pub sslsni: Option<String>,
    pub ssl_min_protocol_version: Option<String>,
    pub ssl_max_protocol_version: Option<String>,
    /// The home directory that contains `.postgresql`.
    pub home: Option<PathBuf>,
}

/// The paths of the system CA bundle on common distributions.
const SYSTEM_CA_BUNDLES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/cert.pem",
];

impl TlsOptions {
    /// Builds a connector for `sslmode`. Only `verify-ca`, `verify-full`, and `require` with a root certificate file
    /// verify the server.
    ///
    /// # Errors
    /// A required file is missing or invalid.
    pub fn tls(&self, sslmode: &str) -> Result<Tls, TlsError> {
        let file = self.root_file();
        let file_exists = file.as_ref().is_some_and(|file| file.exists());
        let verification = match sslmode {
            "verify-full" => Verification::Full,
            "verify-ca" => Verification::Ca,
            // As in libpq, `require` verifies the CA if a root certificate file exists.
            "require" if file_exists => Verification::Ca,
            _ => Verification::Disabled,
        };
        let root_pem = match (&file, verification) {
            (_, Verification::Disabled) => Vec::new(),
            (Some(file), _) if file_exists => read(file)?,
            _ => {
                return Err(TlsError::NoRootCertificate(
                    file.unwrap_or_else(|| self.usual_root_file().into()),
                ));
            }
        };
        let params = TlsParams {
            revoked: match verification {
                Verification::Disabled => Vec::new(),
                _ => self.revocation_lists()?,
            },
            client_cert: self.client_identity()?,
            versions: self.versions()?,
            send_sni: self.sslsni.as_deref() != Some("0"),
            // As in libpq, the host name may also match the certificate's Common Name.
            common_name: true,
            ..TlsParams::new(verification, root_pem)
        };
        Tls::new(params).map_err(|error| match (error, file) {
            (TlsError::Unusable(why), Some(file)) => TlsError::File { file, why },
            (error, _) => error,
        })
    }

    /// Returns the path `~/.postgresql/NAME`, or `None` without a home directory.
    fn in_home(&self, name: &str) -> Option<PathBuf> {
        Some(self.home.as_ref()?.join(".postgresql").join(name))
    }

    /// Returns the path of the root certificate file, if one can be determined.
    fn root_file(&self) -> Option<PathBuf> {
        match self.sslrootcert.as_deref() {
            Some("system") => {
                let named = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from);
                named.or_else(|| {
                    SYSTEM_CA_BUNDLES
                        .iter()
                        .map(PathBuf::from)
                        .find(|file| file.exists())
                })
            }
            Some(named) => Some(named.into()),
            None => self.in_home("root.crt"),
        }
    }

    /// Returns the path that an error shows if `root_file` finds none.
    fn usual_root_file(&self) -> &'static str {
        match self.sslrootcert.as_deref() {
            Some("system") => SYSTEM_CA_BUNDLES[0],
            _ => "~/.postgresql/root.crt",
        }
    }

    /// Returns the permitted TLS versions. Versions before 1.2 are insecure and not supported.
    fn versions(&self) -> Result<Vec<&'static SupportedProtocolVersion>, TlsError> {
        const KNOWN: [&str; 4] = ["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"];
        let rank = |version: &Option<String>| {
            let version = version.as_deref()?;
            KNOWN.iter().position(|known| known.eq_ignore_ascii_case(version))
        };
        let oldest = rank(&self.ssl_min_protocol_version).unwrap_or(0);
        let newest = rank(&self.ssl_max_protocol_version).unwrap_or(KNOWN.len());
        // The numbers are indexes into `KNOWN`.
        let supported = [(2, &TLS12), (3, &TLS13)];
        let wanted = supported
            .iter()
            .filter(|(rank, _)| (oldest..=newest).contains(rank));
        let wanted: Vec<_> = wanted.map(|(_, version)| *version).collect();
        match wanted.is_empty() {
            true => Err(TlsError::Unusable(
                "ssl_max_protocol_version: versions older than TLSv1.2 are not supported".to_owned(),
            )),
            false => Ok(wanted),
        }
    }

    /// Loads the revocation lists from `sslcrl` and `sslcrldir`, or else from libpq's default location. As in libpq, a
    /// missing file is ignored.
    fn revocation_lists(&self) -> Result<Vec<CertRevocationList<'static>>, TlsError> {
        let mut files: Vec<PathBuf> = self.sslcrl.iter().map(PathBuf::from).collect();
        if let Some(dir) = &self.sslcrldir {
            // An unreadable directory or directory entry is skipped.
            let entries = fs::read_dir(dir).into_iter().flatten().flatten();
            files.extend(entries.map(|entry| entry.path()));
        }
        if self.sslcrl.is_none() && self.sslcrldir.is_none() {
            files.extend(self.in_home("root.crl"));
        }
        let mut lists = Vec::new();
        for file in files.into_iter().filter(|file| file.is_file()) {
            let file_error = |why: String| TlsError::File {
                file: file.clone(),
                why,
            };
            for list in CertificateRevocationListDer::pem_slice_iter(&read(&file)?) {
                let list = list.map_err(|error| file_error(error.to_string()))?;
                let list = OwnedCertRevocationList::from_der(&list);
                lists.push(list.map_err(|error| file_error(error.to_string()))?.into());
            }
        }
        Ok(lists)
    }

    /// Loads the client certificate and key, if there is a certificate.
    fn client_identity(&self) -> Result<Option<ClientIdentity>, TlsError> {
        if self.sslcertmode.as_deref() == Some("disable") {
            return Ok(None);
        }
        let named = self.sslcert.as_ref().map(PathBuf::from);
        let default_path = || self.in_home("postgresql.crt");
        // libpq continues without a certificate if the file does not exist, even if sslcert names it.
        let Some(certificate) = named.or_else(default_path).filter(|file| file.exists()) else {
            return Ok(None);
        };
        let key = self.sslkey.as_ref().map(PathBuf::from);
        let key = key.or_else(|| self.in_home("postgresql.key")).unwrap_or_default();
        check_key_permissions(&key)?;
        let unusable = |file: &Path, why: String| TlsError::File {
            file: file.to_owned(),
            why,
        };
        let chain = CertificateDer::pem_slice_iter(&read(&certificate)?).collect::<Result<Vec<_>, _>>();
        let chain = chain.map_err(|error| unusable(&certificate, error.to_string()))?;
        let secret = private_key(&read(&key)?, self.sslpassword.as_deref());
        let secret = secret.map_err(|why| unusable(&key, format!("could not read private key: {why}")))?;
        Ok(Some((chain, secret)))
    }
}

/// The reason why a private key could not be decoded.
#[derive(Debug, thiserror::Error)]
enum KeyError {
    #[error("the file contains no key in PEM or DER format")]
    NoKey,
    #[error("invalid PEM data")]
    InvalidPem,
    #[error("unsupported encryption; convert the key with \"openssl pkcs8 -topk8\"")]
    UnsupportedEncryption,
    #[error("the key is encrypted; specify sslpassword")]
    PasswordRequired,
    #[error("sslpassword is wrong, or the encryption is not supported")]
    Decryption,
}

/// Decodes a key in PEM or DER format. An encrypted key must be PKCS #8 in PEM format.
fn private_key(content: &[u8], password: Option<&str>) -> Result<PrivateKeyDer<'static>, KeyError> {
    const BEGIN: &str = "-----BEGIN ENCRYPTED PRIVATE KEY-----";
    const END: &str = "-----END ENCRYPTED PRIVATE KEY-----";
    let text = String::from_utf8_lossy(content);
    // This header marks OpenSSL's traditional key encryption, which is not PKCS #8.
    if text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(KeyError::UnsupportedEncryption);
    }
    let Some((body, _)) = text.split_once(BEGIN).and_then(|(_, rest)| rest.split_once(END)) else {
        // The key is not encrypted. Try PEM, and then DER.
        return PrivateKeyDer::from_pem_slice(content)
            .or_else(|_| PrivateKeyDer::try_from(content.to_vec()))
            .map_err(|_| KeyError::NoKey);
    };
    let password = password.ok_or(KeyError::PasswordRequired)?;
    let pem = format!("{BEGIN}{body}{END}\n");
    let (_, document) = SecretDocument::from_pem(&pem).map_err(|_| KeyError::InvalidPem)?;
    let encrypted = EncryptedPrivateKeyInfoRef::try_from(document.as_bytes())
        .map_err(|_| KeyError::UnsupportedEncryption)?;
    let key = encrypted.decrypt(password).map_err(|_| KeyError::Decryption)?;
    Ok(PrivateKeyDer::Pkcs8(key.as_bytes().to_vec().into()))
}

fn read(file: &Path) -> Result<Vec<u8>, TlsError> {
    limits::read(file).map_err(|error| TlsError::File {
        file: file.to_owned(),
        why: error.to_string(),
    })
}

/// Applies libpq's rule for key files: the mode must be at most 0600, or 0640 if root owns the file.
fn check_key_permissions(key: &Path) -> Result<(), TlsError> {
    let file_error = |why: String| TlsError::File {
        file: key.to_owned(),
        why,
    };
    let metadata = fs::metadata(key).map_err(|error| file_error(error.to_string()))?;
    let forbidden_bits = if metadata.uid() == 0 { 0o037 } else { 0o077 };
    match metadata.permissions().mode() & forbidden_bits {
        0 => Ok(()),
        _ => Err(file_error(
            "private key file has group or world access; run chmod 600 on it".to_owned(),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a home directory with an empty `.postgresql`, and options that use it.
    fn home() -> (tempfile::TempDir, TlsOptions) {
        let home = tempfile::tempdir().expect("a temporary directory");
        fs::create_dir(home.path().join(".postgresql")).expect("the directory should be created");
        let files = TlsOptions {
            home: Some(home.path().to_owned()),
            ..TlsOptions::default()
        };
        (home, files)
    }

    fn ca_certificate() -> String {
        let key = rcgen::KeyPair::generate().expect("a private key should be available");
        let params = rcgen::CertificateParams::new(vec!["db".to_owned()])
            .expect("the certificate name should be valid");
        params.self_signed(&key).expect("signing should succeed").pem()
    }

    #[test]
    fn verifying_modes_need_a_root_certificate() {
        let (home, options) = home();
        for (mode, works) in [
            ("require", true),
            ("prefer", true),
            ("verify-ca", false),
            ("verify-full", false),
        ] {
            assert_eq!(options.tls(mode).is_ok(), works, "{mode}");
        }
        let why = options
            .tls("verify-full")
            .err()
            .expect("the attempt should be rejected")
            .to_string();
        assert!(why.contains(".postgresql/root.crt"), "{why}");
        let root = home.path().join(".postgresql/root.crt");
        fs::write(&root, "nothing of use").expect("the file should be written");
        let why = options
            .tls("require")
            .err()
            .expect("require must read an existing root certificate")
            .to_string();
        assert!(why.contains("root.crt"), "{why}");
        fs::write(&root, ca_certificate()).expect("written");
        assert!(options.tls("verify-full").is_ok());
    }

    #[test]
    fn rejects_key_readable_by_others() {
        let (home, options) = home();
        let key = rcgen::KeyPair::generate().expect("a private key should be available");
        let params = rcgen::CertificateParams::new(vec!["ann".to_owned()])
            .expect("the certificate name should be valid");
        let certificate = home.path().join(".postgresql/postgresql.crt");
        fs::write(
            certificate,
            params.self_signed(&key).expect("signing should succeed").pem(),
        )
        .expect("the file should be written");
        let file = home.path().join(".postgresql/postgresql.key");
        assert!(
            options.tls("require").is_err(),
            "a client certificate without a key must be rejected"
        );
        fs::write(&file, key.serialize_pem()).expect("the file should be written");
        for (mode, works) in [(0o644, false), (0o600, true)] {
            fs::set_permissions(&file, fs::Permissions::from_mode(mode))
                .expect("the permissions should be set");
            assert_eq!(options.tls("require").is_ok(), works, "{mode:o}");
        }
    }

    #[test]
    fn honors_protocol_version_limits() {
        let versions = |oldest: Option<&str>, newest: Option<&str>| {
            let options = TlsOptions {
                ssl_min_protocol_version: oldest.map(str::to_owned),
                ssl_max_protocol_version: newest.map(str::to_owned),
                ..TlsOptions::default()
            };
            options.versions().map(|versions| versions.len()).ok()
        };
        assert_eq!(versions(None, None), Some(2));
        assert_eq!(versions(Some("TLSv1"), None), Some(2));
        assert_eq!(versions(Some("tlsv1.3"), None), Some(1));
        assert_eq!(versions(Some("TLSv1.2"), Some("TLSv1.2")), Some(1));
        assert_eq!(versions(None, Some("TLSv1.1")), None);
    }
}
