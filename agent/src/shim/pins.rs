//! What a rank with pinned data is told: its variables, the paths in its command, and the lines in its log.

use crate::container::Location;
use crate::files::Prepare;
use firefly_proto::scheduler::Pin;
use scheduler_job::variables::PIN_PREFIX;
use std::path::Path;

/// Replaces the directory `from` in a word that is a path, or an option with a path after `=`.
fn redirect(word: &mut String, from: &Path, to: &Path) {
    let start = if word.starts_with('/') { 0 } else { word.find('=').map_or(0, |at| at + 1) };
    if let Some(rest) = word[start..].strip_prefix(&*from.to_string_lossy())
        && (rest.is_empty() || rest.starts_with('/'))
    {
        *word = format!("{}{}{rest}", &word[..start], to.display());
    }
}

/// Points the rank to its snapshots. Returns the lines for its log.
pub(super) fn apply(
    prepare: &mut Prepare,
    locations: &[Location],
    is_mounted: bool,
) -> Result<Vec<String>, String> {
    let mut lines = Vec::new();
    for (index, (pin, Location { snapshot, live })) in prepare.pins.iter().zip(locations).enumerate() {
        let Some(usual) = live.first() else { continue };
        let is_inside = |file: &&String| live.iter().any(|dir| Path::new(file).starts_with(dir));
        if let Some(file) = [&prepare.output, &prepare.error].into_iter().find(is_inside) {
            return Err(format!(
                "cannot write to {file}: the job pins {}, which makes it read-only; choose another directory",
                usual.display()
            ));
        }
        // The mount hides the snapshot's own path. Without it, only that path leads to the snapshot.
        let (from, to) =
            if is_mounted { (std::slice::from_ref(snapshot), usual) } else { (&live[..1], snapshot) };
        let words = prepare
            .command
            .iter_mut()
            .chain(prepare.env.values_mut())
            .chain([&mut prepare.working_directory]);
        for word in words.filter(|word| is_mounted || !word.contains("/.snapshots/")) {
            from.iter().for_each(|from| redirect(word, from, to));
        }
        prepare.env.insert(format!("{PIN_PREFIX}{index}"), to.display().to_string());
        lines.push(match is_mounted {
            true => format!("ff: {} is pinned to the snapshot {}, and is read-only", usual.display(), pin.snapshot),
            false => format!(
                "ff: warning: this node cannot mount the pinned snapshot, because its agent lacks root's rights; \
                 arguments and variables that name {0} now name ${PIN_PREFIX}{index}, but other uses of {0} read \
                 the live data",
                usual.display()
            ),
        });
    }
    prepare.env.insert(Pin::VARIABLE.into(), serde_json::to_string(&prepare.pins).unwrap_or_default());
    Ok(lines)
}

/// The reason for ending a rank whose snapshot is no longer mounted.
pub(super) fn lost_message(path: &Path) -> String {
    format!(
        "the pinned snapshot is no longer mounted at {}: the directory was renamed or replaced, or fs3 was \
         unavailable or mounted again; the attempt was ended so that it does not read live data",
        path.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn applied(command: &str, output: &str, is_mounted: bool) -> Result<(Prepare, Vec<String>), String> {
        let command = command.split(' ').map(str::to_owned).collect();
        let mut prepare =
            Prepare { command, output: output.into(), pins: vec![Pin::default()], ..Prepare::default() };
        let location = Location { snapshot: "/m/data/.snapshots/s".into(), live: vec!["/m/data".into()] };
        apply(&mut prepare, &[location], is_mounted).map(|lines| (prepare, lines))
    }

    #[test]
    fn without_a_mount_the_arguments_name_the_snapshot_and_the_log_warns() {
        let (prepare, lines) =
            applied("/m/data/a --in=/m/data /m/data2 /m/data/.snapshots/s", "", false).unwrap();
        let expected = "/m/data/.snapshots/s/a --in=/m/data/.snapshots/s /m/data2 /m/data/.snapshots/s";
        assert_eq!(prepare.command.join(" "), expected);
        assert_eq!(prepare.env["FIREFLY_PIN_0"], "/m/data/.snapshots/s");
        assert!(lines[0].contains("read the live data"));
    }

    #[test]
    fn with_a_mount_the_snapshots_own_path_still_works() {
        let (prepare, _) = applied("/m/data/a /m/data/.snapshots/s/b", "", true).unwrap();
        assert_eq!(prepare.command, ["/m/data/a", "/m/data/b"]);
        assert!(applied("true", "/m/data/%j.out", true).is_err_and(|error| error.contains("read-only")));
    }
}
