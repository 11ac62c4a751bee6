//! `machine.toml`: this machine's place in the registry, and how far the command that changes it has come.

use crate::files::{self, DESCRIPTION, NODE, SECRET, config_path};
use anyhow::{Context as _, Result, bail};
use firefly_node::CONFIG_DIR;
use firefly_types::machine::MachineIdentity;
use firefly_types::secret::{from_hex, to_hex};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

pub(crate) const FILE: &str = firefly_node::JOURNAL_FILE;
/// A file in the data directory.
pub(crate) const MARKER: &str = "joined";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Phase {
    /// The configuration may be incomplete, and no role has run.
    Configuring,
    Configured,
    /// The cluster has taken over the machine's data and jobs.
    Drained,
    /// The cluster has forgotten the machine, and its files are being removed.
    Removed,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Journal {
    pub(crate) phase: Phase,
    /// The cluster's public key, which a join token also names.
    pub(crate) server_key: String,
    pub(crate) identity: String,
    /// `Candidate.claim` in hexadecimal.
    claim: String,
    #[serde(default)]
    pub(crate) cluster_id: String,
    #[serde(default)]
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) id: u32,
    /// On the first machine: its `CreateRequest` in hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) create_request: Option<String>,
    /// On the first machine of a recovery: the ID of the file backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) recovered_backup: Option<String>,
    /// The running node lacks a role that `enable` has added.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) needs_restart: bool,
    /// While the machine leaves: its disks, for a repeat after `node.toml` is gone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) disks: Vec<PathBuf>,
    /// While the machine leaves: the cluster has not confirmed that it has other copies of the data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) keeps_data: bool,
    /// While the machine leaves: the managers that remain.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) managers: Vec<String>,
}

impl Journal {
    pub(crate) fn new(server_key: String) -> Self {
        Self {
            phase: Phase::Configuring,
            server_key,
            identity: MachineIdentity::local().to_string(),
            claim: to_hex(&rand::random::<[u8; 32]>()),
            cluster_id: String::new(),
            name: String::new(),
            id: 0,
            create_request: None,
            recovered_backup: None,
            needs_restart: false,
            disks: Vec::new(),
            keeps_data: false,
            managers: Vec::new(),
        }
    }

    pub(crate) fn load() -> Result<Option<Self>> {
        let path = config_path(FILE);
        // The parser's message would quote the claim.
        let parse = |text: String| {
            toml::from_str(&text).ok().with_context(|| format!("{} is damaged", path.display()))
        };
        files::read(&path)?.map(parse).transpose()
    }

    /// The journal of a machine that `create` or `join` may work on, if it has one.
    pub(crate) fn load_for_setup() -> Result<Option<Self>> {
        let Some(journal) = Self::load()? else {
            if let Some(found) =
                [NODE, SECRET, DESCRIPTION].map(config_path).into_iter().find(|path| path.exists())
            {
                bail!(
                    "this machine already belongs to a cluster: {} exists. Take it out of that cluster \
                     (docs/deployment.md), and then remove the files in {CONFIG_DIR}",
                    found.display()
                );
            }
            return Ok(None);
        };
        if journal.phase >= Phase::Drained {
            bail!("this machine is leaving its cluster: finish that with `ff cluster leave`");
        }
        journal.check_identity()?;
        Ok(Some(journal))
    }

    /// The journal of a machine that has joined.
    pub(crate) fn load_joined() -> Result<Self> {
        Self::load()?.with_context(|| {
            format!("this machine has not joined with `ff cluster create` or `join`: {CONFIG_DIR}/{FILE} does not exist")
        })
    }

    /// Fails on a copy of the machine, which would act for the original.
    pub(crate) fn check_identity(&self) -> Result<()> {
        let local = MachineIdentity::local();
        let accepted = files::read(&Path::new(files::DATA_DIR).join("accepted"))?
            .map(|text| MachineIdentity::parse(&text));
        let mut owners = [MachineIdentity::parse(&self.identity)].into_iter().chain(accepted);
        if !owners.any(|owner| owner.is_same_machine(&local)) {
            bail!(
                "{CONFIG_DIR} is a copy from the machine {}: clear this machine with `ff cluster leave --force`, and then \
                 join it. If it is that machine with new hardware, run `ff machine accept`",
                self.name
            );
        }
        Ok(())
    }

    /// The content of the marker, which ties the data directory to this journal.
    fn marker(&self) -> String {
        format!("{:.16}\n", self.claim)
    }

    pub(crate) fn mark_data_dir(&self) -> Result<()> {
        files::write(&Path::new(files::DATA_DIR).join(MARKER), &self.marker(), 0o600)
    }

    /// Whether the configuration has outlived its data, for example because it was restored after a reinstallation.
    pub(crate) fn has_lost_data(&self) -> Result<bool> {
        let marker = files::read(&Path::new(files::DATA_DIR).join(MARKER))?;
        Ok(self.phase == Phase::Configured && marker != Some(self.marker()))
    }

    /// Whether only the journal was written, so that the machine is still free.
    pub(crate) fn is_blank(&self) -> bool {
        self.phase == Phase::Configuring && !config_path(SECRET).exists()
    }

    pub(crate) fn claim(&self) -> Vec<u8> {
        from_hex(&self.claim, self.claim.len()).unwrap_or_default()
    }

    pub(crate) fn save(&self) -> Result<()> {
        let text = format!("# Written by `ff cluster`. Do not edit or copy it.\n{}", toml::to_string(self)?);
        files::write(&config_path(FILE), &text, 0o600)
    }

    pub(crate) fn enter(&mut self, phase: Phase) -> Result<()> {
        self.phase = phase;
        self.save()
    }

    /// The refusal to make this machine part of another cluster.
    pub(crate) fn belongs_elsewhere(&self) -> anyhow::Error {
        let force = if self.phase == Phase::Configuring { " --force" } else { "" };
        anyhow::anyhow!(
            "this machine already belongs to cluster {}, as {}: run `ff cluster leave{force}` first",
            self.cluster_id,
            self.name
        )
    }
}
