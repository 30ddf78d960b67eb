//! The `licence show` and `licence install` commands.

use crate::cluster::get_status;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use clap::Subcommand;
use mareedb_api::rest::Licence;
use mareedb_api::v1;
use mareedb_client::Connection;
use mareedb_client::Repeat;
use std::fs::File;
use std::io::Read;
use std::path::PathBuf;

/// Maximum number of bytes sent from a licence file. Nodes enforce and report a lower limit.
const FILE_MAX: u64 = 64 << 10;

/// Subcommands of `licence`.
#[derive(Subcommand)]
pub enum Command {
    /// Show the cluster's licence.
    Show,
    /// Install a licence for the whole cluster.
    Install {
        /// Licence file, exactly as you received it.
        file: PathBuf,
    },
}

impl Command {
    pub async fn run(self, connection: Connection, format: Format) -> Result<Exit, Failure> {
        let licence = match self {
            Command::Show => get_status(&connection).await?.licence,
            Command::Install { file } => Some(install(&connection, file).await?),
        };
        match (format, licence) {
            (Format::Json, licence) => output::json(&licence.as_ref().map(Licence::from)),
            (Format::Table, Some(licence)) => output::bytes(render(&licence).as_bytes()),
            (Format::Table, None) => {
                output::line("No licence to show: the node is standalone, or its cluster is still forming.")
            }
        }
    }
}

async fn install(connection: &Connection, path: PathBuf) -> Result<v1::Licence, Failure> {
    let mut file = Vec::new();
    File::open(&path)
        .and_then(|opened| opened.take(FILE_MAX).read_to_end(&mut file))
        .map_err(|error| Failure::file(&path, &error))?;
    // Installing a licence is idempotent, so it is safe to retry.
    let installed = connection
        .call(Repeat::Harmless, |channel, timeout_ms| {
            let file = file.clone().into();
            let request = v1::InstallLicenceRequest { file, timeout_ms };
            async move { Connection::cluster(channel).install_licence(request).await }
        })
        .await?;
    Ok(installed.into_inner())
}

fn render(licence: &v1::Licence) -> String {
    let mut out = format!("Licence: {}\n", licence.summary);
    if licence.id.is_empty() {
        return out;
    }
    let nodes = licence.nodes.map(|nodes| nodes.to_string());
    for (name, value) in [
        ("Number", &*licence.id),
        ("Nodes", nodes.as_deref().unwrap_or("unlimited")),
        ("Features", &licence.features.join(", ")),
        ("Issued", &licence.issued),
        ("Valid through", licence.expires.as_deref().unwrap_or("none")),
    ] {
        out.push_str(&format!("{name}: {value}\n"));
    }
    out
}
