//! Tests of certificate revocation lists against an in-memory TLS server.

use crate::tls::TlsOptions;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, IsCa, Issuer, KeyIdMethod, KeyPair,
    KeyUsagePurpose, RevokedCertParams, SerialNumber, date_time_ymd,
};
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use std::path::Path;
use std::sync::Arc;
use tokio_rustls::TlsAcceptor;

/// The serial number of the server's certificate.
const SERIAL: u64 = 7;

/// A self-signed certificate authority, whose certificate `new` writes to `ca.crt`.
struct TestCa(Issuer<'static, KeyPair>);

impl TestCa {
    fn new(dir: &Path) -> TestCa {
        let mut params = CertificateParams::new(Vec::new()).expect("an empty name list should be valid");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().expect("a private key should be available");
        let certificate = params.self_signed(&key).expect("signing should succeed");
        std::fs::write(dir.join("ca.crt"), certificate.pem()).expect("the file should be written");
        TestCa(Issuer::new(params, key))
    }

    /// Returns a TLS server with a certificate from this CA for the host `db`.
    fn server(&self) -> TlsAcceptor {
        let mut params =
            CertificateParams::new(vec!["db".to_owned()]).expect("the certificate name should be valid");
        params.serial_number = Some(SerialNumber::from(SERIAL));
        let key = KeyPair::generate().expect("a private key should be available");
        let signed = params.signed_by(&key, &self.0).expect("signing should succeed");
        let key = PrivateKeyDer::try_from(key.serialize_der()).expect("a key");
        let config = ServerConfig::builder_with_provider(Arc::new(tls_provider::provider()))
            .with_safe_default_protocol_versions()
            .expect("the default TLS versions should be supported")
            .with_no_client_auth()
            .with_single_cert(vec![signed.der().clone()], key);
        TlsAcceptor::from(Arc::new(
            config.expect("the server certificate should be accepted"),
        ))
    }

    /// Returns a revocation list in PEM format that revokes the serial number `revoked` and expires on January 1 of the
    /// year `until`.
    fn list(&self, revoked: u64, until: i32) -> String {
        let revoked = RevokedCertParams {
            serial_number: SerialNumber::from(revoked),
            revocation_time: date_time_ymd(2024, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2024, 1, 1),
            next_update: date_time_ymd(until, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.0)
            .expect("signing should succeed")
            .pem()
            .expect("the list should encode as PEM")
    }
}

#[tokio::test]
async fn rejects_revoked_server_certificate() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let ca = TestCa::new(dir.path());
    let list = dir.path().join("revoked.crl");
    let lists = dir.path().join("lists");
    std::fs::create_dir(&lists).expect("the directory should be created");
    let text = |path: &Path| Some(path.display().to_string());
    let handshake = async |options: &TlsOptions| {
        let (client, server) = tokio::io::duplex(20_000);
        let acceptor = ca.server();
        tokio::spawn(async move { acceptor.accept(server).await.map(drop) });
        let tls = options
            .tls("verify-full")
            .expect("the TLS options should be valid");
        tls.connect("db", client)
            .await
            .map(drop)
            .map_err(|error| error.to_string())
    };
    let options = TlsOptions {
        sslrootcert: text(&dir.path().join("ca.crt")),
        sslcrl: text(&list),
        ..TlsOptions::default()
    };
    assert_eq!(handshake(&options).await, Ok(()), "a missing list is ignored");
    // Each case has the revoked serial number, the year in which the list expires, and the expected error text.
    for (revoked, until, expected_error) in [
        (SERIAL + 1, 2200, None),
        (SERIAL, 2200, Some("Revoked")),
        (SERIAL + 1, 2025, Some("expired")),
    ] {
        std::fs::write(&list, ca.list(revoked, until)).expect("the file should be written");
        let error_text = handshake(&options).await.err().unwrap_or_default();
        assert!(
            error_text.contains(expected_error.unwrap_or_default()),
            "{error_text}"
        );
        assert_eq!(error_text.is_empty(), expected_error.is_none(), "{error_text}");
    }
    // Lists in `sslcrldir` apply too. The file name imitates the hashed names that OpenSSL uses there.
    std::fs::write(lists.join("0b5b5b.r0"), ca.list(SERIAL, 2200)).expect("written");
    let with_crl_dir = TlsOptions {
        sslcrl: None,
        sslcrldir: text(&lists),
        ..options
    };
    assert!(handshake(&with_crl_dir).await.is_err());
}
