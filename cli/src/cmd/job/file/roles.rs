//! The `[roles.NAME]` tables of a job file. A key outside them is a default for every role.

use super::{JobFile, is_default};
use anyhow::{Context as _, Result, bail, ensure};
use firefly_proto::scheduler::JobSpec;
use scheduler_client::SpecArgs;

/// The options that concern the job as a whole.
const JOB_OPTIONS: [&str; 11] = [
    "after",
    "array",
    "hold",
    "mail-user",
    "name",
    "no-snapshot",
    "notify",
    "priority",
    "rank",
    "suspendable",
    "time-limit",
];

impl JobFile {
    /// A complete file for each role, with its name and options. The main role is first.
    pub(super) fn split_roles(mut self) -> Result<Vec<(String, Self, SpecArgs)>> {
        let mut roles = std::mem::take(&mut self.roles);
        let names = Vec::from_iter(roles.keys().cloned()).join(", ");
        if let Some((name, _)) = roles.iter().find(|(_, role)| !role.main.is_empty()) {
            bail!("`main` is in the table of the role `{name}`: move it to the top of the file");
        }
        let is_known = self.main.is_empty() || roles.contains_key(&self.main);
        ensure!(is_known, "`main` names `{}`, which is not a role: use one of {names}", self.main);
        let main = roles.remove_entry(&self.main).with_context(|| {
            format!("`main` must name the role whose exit ends the job: put `main = \"ROLE\"` at the top (roles: {names})")
        })?;
        let complete = |(name, role): (String, Self)| {
            let (file, options) = self.with_role(role).with_context(|| format!("invalid role `{name}`"))?;
            Ok((name, file, options))
        };
        [main].into_iter().chain(roles).map(complete).collect()
    }

    fn with_role(&self, role: Self) -> Result<(Self, SpecArgs)> {
        let own = toml::Table::from_iter(
            role.options.into_iter().map(|(key, value)| (key.replace('_', "-"), value)),
        );
        let fields = [
            ("roles", is_default(&role.roles)),
            ("snapshot", is_default(&role.snapshot)),
            ("pin", is_default(&role.pin)),
            ("no_requeue", !role.no_requeue),
        ];
        let options = JOB_OPTIONS.map(|key| (key, !own.contains_key(key)));
        if let Some((key, _)) = fields.into_iter().chain(options).find(|(_, is_absent)| !is_absent) {
            bail!("`{key}` applies to all roles: move it to the top of the file");
        }
        let file = Self {
            command: if role.command.is_empty() { self.command.clone() } else { role.command },
            options: self
                .options
                .clone()
                .into_iter()
                .map(|(key, value)| (key.replace('_', "-"), value))
                .chain(own)
                .collect(),
            container: role.container.or(self.container.clone()),
            labels: self.labels.clone().into_iter().chain(role.labels).collect(),
            env: self.env.clone().into_iter().chain(role.env).collect(),
            snapshot: self.snapshot.clone(),
            pin: self.pin.clone(),
            no_requeue: self.no_requeue,
            begin_unix_ms: self.begin_unix_ms,
            any_dependency: self.any_dependency,
            append: self.append || role.append,
            ..role
        };
        ensure!(!file.command.is_empty(), "missing field `command`: add it");
        let options = file.parse_options(file.options.keys().map(|key| (key.clone(), String::new())))?;
        Ok((file, options))
    }

    /// The file of a job whose main role is `spec`.
    pub(super) fn of_roles(mut spec: JobSpec) -> Self {
        let (main, others) = (spec.role.clone(), std::mem::take(&mut spec.roles));
        let mut job = Self { main, ..Self::default() };
        // The main role comes last, so that its values are the job's.
        for spec in others.into_iter().chain([spec]) {
            let (name, mut role) = (spec.role.clone(), Self::from(spec));
            job.options = JOB_OPTIONS.iter().filter_map(|key| role.options.remove_entry(*key)).collect();
            (job.snapshot, job.pin) = (role.snapshot.take(), std::mem::take(&mut role.pin));
            job.no_requeue = std::mem::take(&mut role.no_requeue);
            job.begin_unix_ms = std::mem::take(&mut role.begin_unix_ms);
            job.any_dependency = std::mem::take(&mut role.any_dependency);
            job.roles.insert(name, role);
        }
        job
    }
}
