//! Tests a cluster whose agents and users have certificates from an external CA instead of a cluster secret.

use crate::scene::RECOVERY;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use std::fs;
use std::path::{Path, PathBuf};

struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
}

impl Authority {
    fn new() -> Result<Authority> {
        let mut params = CertificateParams::new(Vec::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let key = KeyPair::generate()?;
        let certificate = params.self_signed(&key)?.pem();
        Ok(Authority {
            issuer: Issuer::new(params, key),
            certificate,
        })
    }

    /// Returns a certificate for `name` and its key.
    fn signs(&self, name: &str) -> Result<(String, String)> {
        let key = KeyPair::generate()?;
        let params = CertificateParams::new(vec![name.to_owned()])?;
        Ok((params.signed_by(&key, &self.issuer)?.pem(), key.serialize_pem()))
    }

    /// Writes a user's credential file for `pgctl`, and returns its path.
    fn person(&self, folder: &Path, name: &str) -> Result<PathBuf> {
        let (certificate, key) = self.signs(&format!("{name}.pgctl.internal"))?;
        let file = folder.join(format!("{name}.pem"));
        fs::write(&file, certificate + &key + &self.certificate)?;
        Ok(file)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_of_ones_own_authority_do_what_the_secret_does() -> Result<()> {
    let lab = Lab::new()?;
    let authority = Authority::new()?;
    let ca = lab.dir().join("ca.crt");
    fs::write(&ca, &authority.certificate)?;
    let mut cluster = Cluster::builder(&lab, "pki").timing("default").build()?;
    for name in ["n1", "n2", "n3"] {
        let (certificate, key) = authority.signs("agent.pgctl.internal")?;
        let mut section = toml::Table::new();
        section.insert("ca".to_owned(), ca.display().to_string().into());
        for (what, text) in [("certificate", certificate), ("key", key)] {
            let file = lab.dir().join(format!("{name}.{what}"));
            fs::write(&file, text)?;
            section.insert(what.to_owned(), file.display().to_string().into());
        }
        cluster.node_mut(name).config.security = section;
    }
    cluster.secret = Some(authority.person(lab.dir(), "ann.operator")?);
    cluster.start().await?;
    let primary = cluster.wait_all_in_sync(RECOVERY).await?;
    cluster.pgctl_ok(&["switchover", "--yes"]).await?;
    let next = cluster.wait_all_in_sync(RECOVERY).await?;
    ensure!(next != primary, "{primary} is still primary");

    for (file, expected) in [
        (
            authority.person(lab.dir(), "ann.operator")?,
            "requires role \"admin\"",
        ),
        (
            Authority::new()?.person(lab.dir(), "eve.admin")?,
            "different cluster secret",
        ),
    ] {
        cluster.secret = Some(file);
        let refused = cluster.pgctl(&["config", "set", "sync_mode=async"]).await?;
        let said = String::from_utf8_lossy(&refused.stderr).into_owned();
        ensure!(!refused.status.success() && said.contains(expected), "{said}");
    }
    cluster.node_mut(&next).power_off().context("no power to cut")?;
    cluster.secret = Some(authority.person(lab.dir(), "ann.viewer")?);
    lab::wait_until("another node is primary", RECOVERY, async || {
        let primary = cluster.primary().await?;
        ensure!(primary != next, "{primary} has no power");
        Ok(())
    })
    .await
}
