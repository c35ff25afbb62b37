//! Tests a cluster whose agents and users have certificates from an external CA instead of a cluster secret.

use crate::fixture::RECOVERY_TIMEOUT;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use std::fs;
use std::path::{Path, PathBuf};

struct TestCa {
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
}

impl TestCa {
    fn new() -> Result<TestCa> {
        let mut params = CertificateParams::new(Vec::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let key = KeyPair::generate()?;
        let certificate = params.self_signed(&key)?.pem();
        Ok(TestCa {
            issuer: Issuer::new(params, key),
            certificate,
        })
    }

    /// Returns a certificate for `name` and its key.
    fn issue(&self, name: &str) -> Result<(String, String)> {
        let key = KeyPair::generate()?;
        let params = CertificateParams::new(vec![name.to_owned()])?;
        Ok((params.signed_by(&key, &self.issuer)?.pem(), key.serialize_pem()))
    }

    /// Writes a user's credential file for `pgctl`, and returns its path. `name` has the form `USER.ROLE`.
    fn user_credential(&self, dir: &Path, name: &str) -> Result<PathBuf> {
        let (certificate, key) = self.issue(&format!("{name}.pgctl.internal"))?;
        let file = dir.join(format!("{name}.pem"));
        fs::write(&file, certificate + &key + &self.certificate)?;
        Ok(file)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn external_ca_replaces_cluster_secret() -> Result<()> {
    let lab = Lab::new()?;
    let authority = TestCa::new()?;
    let ca = lab.dir().join("ca.crt");
    fs::write(&ca, &authority.certificate)?;
    let mut cluster = Cluster::builder(&lab, "pki").timing("default").build()?;
    for name in ["n1", "n2", "n3"] {
        let (certificate, key) = authority.issue("agent.pgctl.internal")?;
        let mut section = toml::Table::new();
        section.insert("ca".to_owned(), ca.display().to_string().into());
        for (key_name, text) in [("certificate", certificate), ("key", key)] {
            let file = lab.dir().join(format!("{name}.{key_name}"));
            fs::write(&file, text)?;
            section.insert(key_name.to_owned(), file.display().to_string().into());
        }
        cluster.node_mut(name).config.security = section;
    }
    cluster.secret = Some(authority.user_credential(lab.dir(), "ann.operator")?);
    cluster.start().await?;
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    cluster.pgctl_ok(&["switchover", "--yes"]).await?;
    let new_primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    ensure!(new_primary != primary, "{primary} is still primary");

    // Two users may not change a setting: an operator, and an admin whose certificate comes from another CA.
    for (file, expected) in [
        (
            authority.user_credential(lab.dir(), "ann.operator")?,
            "requires role \"admin\"",
        ),
        (
            TestCa::new()?.user_credential(lab.dir(), "eve.admin")?,
            "different cluster secret",
        ),
    ] {
        cluster.secret = Some(file);
        let refused = cluster.pgctl(&["config", "set", "sync_mode=async"]).await?;
        let stderr = String::from_utf8_lossy(&refused.stderr).into_owned();
        ensure!(!refused.status.success() && stderr.contains(expected), "{stderr}");
    }
    cluster
        .node_mut(&new_primary)
        .power_off()
        .context("could not power off the primary")?;
    cluster.secret = Some(authority.user_credential(lab.dir(), "ann.viewer")?);
    lab::wait_until("another node is primary", RECOVERY_TIMEOUT, async || {
        let primary = cluster.primary().await?;
        ensure!(
            primary != new_primary,
            "{primary} is powered off, but is reported as primary"
        );
        Ok(())
    })
    .await
}
