//! Where keys are imported from: files, and systems that are asked over the network.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_client::console::{CliError, Printer};
use holdfast_core::causes::with_causes;
use holdfast_core::crypto::read_pem_certificates;
use holdfast_core::domain::Fingerprint;
use holdfast_core::fs::text;
use holdfast_core::tls::{Connector, provider_config};
use holdfast_import::live::graph::{self, Entra};
use holdfast_import::live::ldap::{self, Trust};
use holdfast_import::live::sql;
use holdfast_import::{Columns, Directory, Harvest, Table};
use rustls_pki_types::CertificateDer;
use zeroize::Zeroizing;

/// What a column can hold.
const COLUMNS: [&str; 7] = ["id", "key", "computer", "domain", "time", "kind", "disclosed"];
/// Longest password or secret, in bytes.
const SECRET_BYTES: u64 = 4096;
/// Longest time for a connection to Entra.
const CONNECT: Duration = Duration::from_secs(10);
/// Longest time for an answer of a domain controller.
const PATIENCE: Duration = Duration::from_secs(130);

/// Where keys come from.
#[derive(Debug, clap::Args)]
pub(super) struct Sources {
    /// Files with recovery keys (LDIF, CSV or JSON, as other systems export them), or domain controllers: ldaps://HOST, ldap://HOST for StartTLS
    #[arg(value_name = "FILE|URL", required_unless_present_any = ["mbam", "entra"])]
    sources: Vec<String>,
    /// Database of MBAM or ConfigMgr, such as "server=sql.corp.example;database=MBAM Recovery and Hardware"
    #[arg(long, value_name = "CONNECTION")]
    mbam: Option<String>,
    /// Tenant of Entra ID: its id or a domain. Each key that is read leaves a record in Entra's audit log
    #[arg(long, value_name = "TENANT", requires = "client_id")]
    entra: Option<String>,
    /// Id of the application that is registered in Entra ID for this
    #[arg(long, value_name = "UUID")]
    client_id: Option<String>,
    /// Who logs in at the directory (name@domain or DOMAIN\name) or the database
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// File with their password, or with the secret of Entra's application. Without it the password is asked for, and a person logs in to Entra
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// CA of the domain controllers' certificates (PEM), if this machine doesn't trust it
    #[arg(long, value_name = "FILE")]
    directory_ca: Option<PathBuf>,
    /// SHA-256 of the domain controller's certificate, where that names no host, as Samba's own
    #[arg(long, value_name = "SHA256", value_parser = fingerprint, conflicts_with = "directory_ca")]
    pin: Option<Fingerprint>,
    /// Keys of deleted computers too, as long as the directory remembers them
    #[arg(long)]
    deleted: bool,
    /// What a column of a table holds, if its name doesn't say it: id, key, computer, domain, time, kind or disclosed
    #[arg(long = "column", value_name = "WHAT=NAME", value_parser = column)]
    columns: Vec<(String, String)>,
    /// Where one logs in to Entra ID, in a national cloud
    #[arg(long, hide = true, default_value = "https://login.microsoftonline.com")]
    entra_login: String,
    /// Microsoft Graph, in a national cloud
    #[arg(long, hide = true, default_value = "https://graph.microsoft.com")]
    entra_graph: String,
}

/// A fingerprint as refusals print it, or as `openssl x509 -fingerprint -sha256` does.
fn fingerprint(text: &str) -> Result<Fingerprint, String> {
    let digits = text.trim_start_matches("sha256:").replace(':', "");
    let bytes = hex::decode(digits).ok();
    let read = bytes.and_then(|bytes| Fingerprint::from_slice(&bytes).ok());
    read.ok_or_else(|| "it must be a SHA-256: 64 hexadecimal digits".to_owned())
}

fn column(text: &str) -> Result<(String, String), String> {
    let (what, name) = text.split_once('=').ok_or("write it as id=\"Password ID\"")?;
    if !COLUMNS.contains(&what) {
        return Err(format!("{what} is none of {}", COLUMNS.join(", ")));
    }
    Ok((what.to_owned(), name.to_owned()))
}

impl Sources {
    /// Reads them all.
    pub(super) async fn read(self, printer: Printer) -> Result<Harvest, CliError> {
        let columns: Columns = self.columns.iter().cloned().collect();
        let mut harvest = Harvest::default();
        let mut password = None;
        for source in &self.sources {
            if source.starts_with("ldap://") || source.starts_with("ldaps://") {
                let password = self.password(&mut password)?;
                self.directory(source, password, &mut harvest).await?;
            } else {
                read_file(Path::new(source), &columns, &mut harvest)?;
            }
        }
        if let Some(connection) = &self.mbam {
            let login = match &self.user {
                Some(user) => Some((user.as_str(), self.password(&mut password)?)),
                None => None,
            };
            let mut table = Table::new("the database".into(), &columns);
            table.head(&sql::COLUMNS).map_err(CliError::failed)?;
            let read = sql::read(connection, login, &mut harvest, |harvest, row| {
                table.take(&row, harvest);
            });
            read.await.map_err(|error| CliError::failed(with_causes(&error)))?;
            table.finish(&mut harvest);
        }
        if let Some(tenant) = &self.entra {
            self.entra(tenant, printer, &columns, &mut harvest).await?;
        }
        Ok(harvest)
    }

    /// The password, asked for once.
    fn password(
        &self,
        known: &mut Option<Zeroizing<String>>,
    ) -> Result<Zeroizing<String>, CliError> {
        if let Some(known) = known {
            return Ok(known.clone());
        }
        let user = self.user.as_deref();
        let user = user.ok_or_else(|| {
            CliError::usage("give --user: nobody may read keys without logging in")
        })?;
        let password = match &self.password_file {
            Some(path) => secret(path)?,
            None => {
                let typed = rpassword::prompt_password(format!("password of {user}: "));
                Zeroizing::new(typed.map_err(|error| {
                    CliError::usage(format!(
                        "no password can be asked for here ({error}): give --password-file"
                    ))
                })?)
            }
        };
        Ok(known.insert(password).clone())
    }

    async fn directory(
        &self,
        address: &str,
        password: Zeroizing<String>,
        harvest: &mut Harvest,
    ) -> Result<(), CliError> {
        let trust = match (self.pin, &self.directory_ca) {
            (Some(pin), _) => Trust::Pinned(pin),
            (None, Some(path)) => Trust::Cas(
                read_pem_certificates(path)
                    .map_err(|error| CliError::usage(with_causes(&error)))?,
            ),
            (None, None) => Trust::Cas(of_this_machine()),
        };
        let asked = ldap::Directory {
            address: address.to_owned(),
            user: self.user.clone().unwrap_or_default(),
            password,
            trust,
            deleted: self.deleted,
            patience: PATIENCE,
        };
        let mut directory = Directory::new(address.into());
        let read = ldap::read(&asked, harvest, |harvest, entry| directory.take(entry, harvest));
        read.await.map_err(|error| CliError::failed(with_causes(&error)))?;
        directory.finish(true, harvest);
        Ok(())
    }

    async fn entra(
        &self,
        tenant: &str,
        printer: Printer,
        columns: &Columns,
        harvest: &mut Harvest,
    ) -> Result<(), CliError> {
        printer.progress(
            "each key that is read leaves a record in Entra's audit log: tell those who watch it",
        );
        let config = provider_config(&of_this_machine());
        let config = config.map_err(|error| CliError::failed(with_causes(&error)))?;
        let entra = Entra {
            tenant: tenant.to_owned(),
            client: self.client_id.clone().unwrap_or_default(),
            secret: self.password_file.as_deref().map(secret).transpose()?,
            login: self.entra_login.clone(),
            graph: self.entra_graph.clone(),
            connector: Connector::new(config, CONNECT),
        };
        let mut failed = None;
        let read = graph::read(
            &entra,
            harvest,
            |what| printer.progress(what),
            |harvest, page| {
                let page = Zeroizing::new(page.to_string());
                if let Err(error) = holdfast_import::read(tenant, page.as_bytes(), columns, harvest)
                {
                    failed.get_or_insert(error);
                }
            },
        );
        read.await.map_err(|error| CliError::failed(with_causes(&error)))?;
        failed.map_or(Ok(()), |error| Err(CliError::failed(with_causes(&error))))
    }
}

fn of_this_machine() -> Vec<CertificateDer<'static>> {
    rustls_native_certs::load_native_certs().certs
}

fn secret(path: &Path) -> Result<Zeroizing<String>, CliError> {
    let text = text::read(path, SECRET_BYTES);
    let text = text.map_err(|error| CliError::usage(format!("{}: {error}", path.display())))?;
    Ok(Zeroizing::new(text.trim_end_matches(['\r', '\n']).to_owned()))
}

fn read_file(path: &Path, columns: &Columns, harvest: &mut Harvest) -> Result<(), CliError> {
    let name = path.display().to_string();
    let file = File::open(path).map_err(|error| CliError::usage(format!("{name}: {error}")))?;
    let read = holdfast_import::read(&name, file, columns, harvest);
    read.map_err(|error| CliError::usage(with_causes(&error)))
}
