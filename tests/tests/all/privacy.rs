//! One user's private data must stay out of another user's reach, whichever features handle them.
//!
//! Ann's files have ordinary modes, so only her home directory and the product's own choices protect them. Add each new
//! feature that stores or shows a user's data to [`FEATURES`] or [`SEARCH`].

use crate::unix_auth::{create_cluster, run_as};
use firefly_tests::host::Host;
use firefly_tests::images::{Tree, is_supported};
use firefly_tests::netns::Lab;

/// It is in contents, names and variables. The scripts have it as `$M`.
const MARKER: &str = "zq7marker";

/// Ann's work. Her copies go to `pub`, which Bob can enter.
const FEATURES: &str = r#"
cd /mnt/fs3/ann
mkdir -m 755 $M-project $M-project/$M-code; cd $M-project
echo $M > $M-file; echo "echo $M \$SETTING; echo $M > $M-result" > $M.sh; chmod 644 $M-file $M.sh
echo $M > /mnt/fs3/pub/secret.tmp; chmod 600 /mnt/fs3/pub/secret.tmp

ff run -e SETTING=$M --name first -- sh $M.sh
ff run -e SETTING=$M --name second --snapshot -- sh $M.sh
ff run -e SETTING=$M --name third --pin . -w /tmp -- printenv SETTING
SETTING=$M ff sbatch --wait -J fourth --wrap "sh $M.sh"
ff job submit --hold -e SETTING=$M --name fifth -- sh $M.sh

# Copies keep a private mode, and do not open up the file or directory that they replace.
mkdir -m 700 ~/tree /mnt/fs3/pub/kept; echo $M > ~/tree/$M; chmod 644 ~/tree/$M
ff fs put -r ~/tree /pub/tree; ff fs get -r /pub/tree /run/pub/tree; ff fs clone /pub/tree /pub/clone
chmod 755 ~/tree; ff fs put -rT --resume ~/tree /pub/kept
for file in /mnt/fs3/pub/replaced /run/pub/replaced; do install -m 600 /dev/null $file; done
ff fs put ~/tree/$M /pub/replaced; ff fs get /pub/tree/$M /run/pub/replaced
# Bob is in Ann's primary group, but not in the group of these files.
for file in /mnt/fs3/pub/team /mnt/fs3/pub/team-replaced; do install -m 660 -g team $M-file $file; done
ff fs put ~/tree/$M /pub/team-replaced; ff fs clone /pub/of-team /pub/team-clone
# Ann cannot give a restored file its group.
(export FIREFLY_BACKUP_REPO=~/repo RESTIC_PASSWORD=password
ff backup init; ff backup run /pub/foreign; ff backup restore --to /pub/foreign-restored)

ff fs trash on /pub; ff fs clone /pub/tree /pub/deleted; rm -r /mnt/fs3/pub/deleted; ff fs trash restore /pub/deleted
mv /mnt/fs3/pub/secret.tmp /mnt/fs3/pub/$M; rm /mnt/fs3/pub/$M

ff fs snapshot create /ann/$M-project $M; ff fs snapshot schedule set /ann/$M-project --daily 1
FIREFLY_STATE=~/laptop ff login < /run/home/ann/token
"#;

const IMAGE: &str = r#"
cd ~; umoci config --image oci:1 --config.env SETTING=$M
ff image import ./oci:1 $M; ff run -w / --name sixth --image $M -- cat /version
"#;

/// Root restores the project after the loss of the home, from the snapshot and from a backup.
const RESTORES: &str = r#"
export FIREFLY_BACKUP_REPO=/run/repo RESTIC_PASSWORD=password
ff backup init; ff backup run /ann/$M-project
mv /mnt/fs3/ann /mnt/fs3/lost-1; rm -r /mnt/fs3/lost-1
ff fs snapshot restore /ann/$M-project/$M-file $M
test $(stat -c %U:%a /mnt/fs3/ann) = ann:700; mv /mnt/fs3/ann /mnt/fs3/restored
ff backup restore; ff backup restore --to /elsewhere/project
test $(stat -c %U:%a /mnt/fs3/ann) = ann:700
FIREFLY_STATE=/run/home/ann/laptop SUDO_UID=52001 ff fs mount /mnt/laptop
"#;

/// Everything that a user can read. Most commands fail for Bob.
const SEARCH: &str = r#"
set +e; exec 2>&1
places="/mnt /run /etc/firefly /var/lib/firefly /var/log"
find $places; grep -rsa -D skip --exclude=ff $M $places
for image in $(find /mnt/fs3/.firefly -name '*.squashfs'); do unsquashfs -cat $image version; done
for view in "job ls --all" "image ls" "fs snapshot list" "fs snapshot schedule show /" "fs trash ls /" "fs quota ls" \
    "fs ls /ann" "fs stats" "node ls" audit status; do ff $view; ff --json $view; done
for job in 1 2 3 4 5 6 7; do ff job logs j$job; ff --json job status j$job; ff scontrol show job $job; done
ff squeue -o %all; ff sacct --allusers --long
"#;

/// What Bob can change of Ann's files and of the services' files.
const WRITABLE: &str = "find /mnt/fs3/.firefly /mnt/fs3/restored /mnt/fs3/elsewhere /mnt/disk1 /etc/firefly \
                        /var/lib/firefly -writable ! -type l ! -type s ! -perm -1000 2>/dev/null || true";

fn a_second_user_finds_nothing(umask: &str) {
    let Some(lab) = Lab::enter(&[2]) else { return };
    let scratch = tempfile::tempdir().unwrap();
    let host = Host::install(&lab, 2, scratch.path());
    create_cluster(&host, &format!("umask {umask};"));
    let run = |user: &str, script: &str| {
        // The marker is split, because Bob can read the script.
        let (start, end) = MARKER.split_at(3);
        let (file, home) = ("/etc/script", format!("/run/home/{user}"));
        std::fs::write(
            host.path(file),
            format!("umask {umask}; M={start}''{end}; export TMPDIR={home}\n{script}"),
        )
        .unwrap();
        match user {
            "root" => host.run(&format!("mkdir -p {home}; sh -e {file}")),
            _ => run_as(&host, user, &format!(". {file}")),
        }
    };
    let setup = r#"
        groupadd team; usermod -g users -aG team ann; usermod -g users bob; chmod 700 /run/home/ann
        mount -t tmpfs none /sys/fs/cgroup # crun insists on a mount there.
        install -d -o ann -m 755 /mnt/fs3/pub /run/pub; install -d -m 755 /mnt/fs3/.firefly
        install -d -m 1777 /mnt/fs3/.firefly/snapshots; ff token create ann > /run/home/ann/token
        chown ann /run/home/ann/token; echo $M | install -m 640 -g team /dev/stdin /mnt/fs3/pub/of-team
        install -d -o ann /mnt/fs3/pub/foreign
        echo $M | install -m 640 -o ann -g daemon /dev/stdin /mnt/fs3/pub/foreign/file"#;
    run("root", setup).ok();
    run("ann", FEATURES).ok();
    if is_supported() {
        let tree = Tree::new(MARKER, &[]);
        run("root", &format!("cp -r {} /run/home/ann/oci; chown -R ann /run/home/ann/oci", tree.to_oci()))
            .ok();
        assert!(run("ann", IMAGE).ok().ends_with(&format!("{MARKER}\n")));
    }
    // As from a drive without permissions. The umask decides, as it does for `cp`.
    let copy = "install -m 777 /dev/null ~/open; ff fs put ~/open /pub/open; stat -c %a /mnt/fs3/pub/open";
    assert!(run("ann", copy).ok().ends_with(if umask == "000" { "777\n" } else { "700\n" }));
    run("root", RESTORES).ok();

    let found = |user| {
        let output = run(user, SEARCH).out;
        Vec::from_iter(output.lines().filter(|line| line.contains(MARKER)).map(str::to_owned))
    };
    // The negative control: the same search by Ann finds her data in each place.
    let own = found("ann").join("\n");
    for place in
        ["/mnt/laptop/ann/", "/mnt/fs3/restored/", "/mnt/fs3/elsewhere/", "/.firefly/snapshots/", "/run/pub/"]
    {
        assert!(own.contains(place), "{place} is not in: {own}");
    }
    assert_eq!(found("bob"), [""; 0]);
    assert_eq!(run("bob", WRITABLE).ok(), "");
}

#[test]
fn a_second_user_finds_nothing_under_a_permissive_umask() {
    a_second_user_finds_nothing("000");
}

#[test]
#[ignore = "slow"]
fn slow_a_second_user_finds_nothing_under_a_strict_umask() {
    a_second_user_finds_nothing("077");
}
