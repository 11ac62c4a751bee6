//! Code snapshots.

use crate::containers::script;
use crate::training::{status, wait_and_explain};
use firefly_tests::images::{is_supported, mounted_cluster};
use firefly_tests::{Cluster, eventually};

const PROJECT: &str = "mkdir -p lib data; echo 'echo old' > lib/code.sh; echo large > data/set; echo data > .gitignore
    printf '#!/bin/sh\\n. lib/link.sh; cat data/set 2>/dev/null; echo result > result\\n' > run.sh; chmod +x run.sh
    ln -s code.sh lib/link.sh";

#[test]
fn a_rerun_starts_clean_keeps_the_first_results_and_takes_overrides() {
    if !is_supported() {
        return;
    }
    let (cluster, mount) = mounted_cluster();
    let run = |text: &str| script(&cluster, &mount, text);
    let train = "echo 'echo lr $LR >> lib/result; mkdir checkpoint' >> run.sh";
    run(&format!(
        "mkdir a; cd a; {PROJECT}; {train}; LR=1 ff run --snapshot ./run.sh; echo 'echo new' > lib/code.sh"
    ))
    .ok();
    let rerun = |options: &str| {
        run(&format!("job=$(ff job rerun {options}); ff job wait $job >&2; ff job logs $job"))
    };
    assert_eq!(rerun("j1 -e LR=2").ok(), "old\nlarge\n");
    let result = |job: &str| {
        let snapshot = mount.join(&status(&cluster, job)["snapshot"].as_str().unwrap()[1..]);
        std::fs::read_to_string(snapshot.join("lib/result")).unwrap()
    };
    assert_eq!(["j1", "j2"].map(result), ["lr 1\n", "lr 2\n"]);

    assert_eq!(rerun("j2 -- sh -c 'echo $LR; echo >> lib/code.sh'").ok(), "2\n");
    rerun("j3").fails(1, "the job has changed or removed \"lib/code.sh\"");
    assert_eq!(
        rerun("j1 --snapshot -- sh -c './run.sh; echo echo changed > lib/code.sh; rm run.sh'").ok(),
        "new\nlarge\n"
    );
    // The working directory still has the versions that these jobs have changed.
    assert_eq!(rerun("j4").ok(), "new\nlarge\n");
    assert_eq!(rerun("j5").ok(), "new\nlarge\n");

    run("ff job describe j1 > job.toml; ff job wait $(ff job submit -f job.toml -e LR=3)").ok();
    assert_eq!(["j1", "j7"].map(result), ["lr 1\n", "lr 3\n"]);
}

#[test]
#[ignore = "slow"]
fn slow_a_snapshot_gets_the_output_of_its_dependencies_or_is_refused() {
    if !is_supported() {
        return;
    }
    let (cluster, mount) = mounted_cluster();
    let text = "mkdir a; cd a; echo stale > tracked; echo '*.pt' > .gitignore; touch ignored.pt
        ff job submit --hold --snapshot sh -c 'echo fresh > tracked; mkdir out; echo 1 > out/a.pt; ln -s out/a.pt last; rm *.pt; touch ignored.pt' >&2
        echo edited > code
        ff job submit --snapshot --after j1 -n 2 sh -c 'cat tracked last code > seen$RANK' >&2
        ff job submit --snapshot --after j2 sh -c 'cat seen0 seen1; echo 2 >> out/a.pt; cat last' >&2
        ff job resume j1 >&2; ff job wait j3 >&2; ff job logs j3
        ff job wait $(ff job rerun j3) >&2; ff job logs j4; cat tracked";
    let seen = "fresh\n1\nedited\n".repeat(2) + "1\n2\n";
    assert_eq!(script(&cluster, &mount, text).ok(), seen.repeat(2) + "stale\n");
    let run = |text: &str| script(&cluster, &mount.join("a"), text);
    run("ff job submit --hold sh -c 'echo live > tracked'; ff job submit --snapshot --after j5 true")
        .fails(1, "the output of j5: it has no code snapshot");
    assert_eq!(
        run("ff job resume j5 >&2; ff job wait j5 >&2; ff run --snapshot --after j5 cat tracked").ok(),
        "live\n"
    );
    let rerun = "ff job wait $(ff job rerun --snapshot j2 -- cat last tracked) >&2; ff job logs --rank 1 j7";
    assert_eq!(run(&format!("{rerun} | sed 's/.* //'")).ok(), "1\nlive\n");
    run("ff job submit --after j1 true").fails(1, "it writes into its code snapshot");
    // A job that runs inside that snapshot reads the output there.
    let inside = mount.join(&status(&cluster, "j1")["snapshot"].as_str().unwrap()[1..]);
    script(&cluster, &inside, "ff run --after j1 true").ok();

    // A dependency's deletions apply, and the user's later edits outrank its changes.
    let text = "mkdir ../b; cd ../b; echo old | tee gone back edited > written
        first=$(ff job submit --snapshot sh -c 'rm gone back; echo job | tee edited > written'); ff job wait $first >&2
        echo user | tee back > edited; ff run --snapshot --after $first grep -r . . | sort";
    assert_eq!(run(text).ok(), "./back:user\n./edited:user\n./written:job\n");
}

#[test]
fn a_job_runs_the_code_of_its_submission() {
    if !is_supported() {
        return;
    }
    let (cluster, mount) = mounted_cluster();
    let finish =
        "echo 'echo new' > lib/code.sh; ff job resume run.sh >&2; ff job wait run.sh >&2; ff job logs run.sh";
    // A repository on fs3 is cloned, and its ignored files stay reachable.
    let git = "git init -q; git add -A; git -c user.name=a -c user.email=a@example.org commit -qm a";
    let text =
        format!("mkdir a; cd a; {PROJECT}; {git}; ff job submit --hold --snapshot $PWD/run.sh >&2; {finish}");
    assert_eq!(script(&cluster, &mount, &text).ok(), "old\nlarge\n");
    let (job, commit) = (status(&cluster, "j1"), script(&cluster, &mount, "git -C a rev-parse HEAD").ok());
    assert_eq!(job["git_commit"], commit.trim());
    let first = mount.join(&job["snapshot"].as_str().unwrap()[1..]);
    assert!(first.join("result").exists() && !first.join(".git").exists());

    // Any other directory is uploaded.
    let text = format!("mkdir b; cd b; {PROJECT}; ff job submit --hold --snapshot ./run.sh >&2; {finish}");
    assert_eq!(script(&cluster, cluster.dir(), &text).ok(), "old\n");
    let rerun = "job=$(ff job rerun j2); ff job wait $job >&2; ff job logs $job";
    assert_eq!(script(&cluster, cluster.dir(), rerun).ok(), "old\n");

    let count = || std::fs::read_dir(mount.join(".firefly/snapshots")).unwrap().count();
    let (before, local) = (count(), cluster.dir().join("b"));
    script(&cluster, &local, "ff run --snapshot --on n9 true").fails(2, "no node");
    script(&cluster, &local, "truncate -s 2G big; ff run --snapshot true").fails(1, ".gitignore");
    assert_eq!(count(), before);

    // Links that leave the directory or return to it, and empty directories, on fs3 and elsewhere.
    let text = "mkdir -p sets c/{logs,out/empty,cache}; cd c; echo set > ../sets/a; echo old > code; touch cache/a.tmp
        printf '*.tmp\nhidden\n' > .gitignore; ln -s ../sets data; ln -s $PWD/../sets hidden; ln -s ../c/code back
        job=$(ff job submit --hold --snapshot -- sh -ec 'cat data/a hidden/a back; touch logs/a out/empty/a cache/a')
        echo new > code; ff job resume $job >&2; ff job wait $job >&2; ff job logs $job";
    for (dir, is_local) in [(&*mount, false), (cluster.dir(), true)] {
        let ran = script(&cluster, dir, text);
        assert_eq!(
            ran.err.contains("the link \"data\" leads out of the code snapshot"),
            is_local,
            "{}",
            ran.err
        );
        assert!(ran.err.contains(&format!("go to {}/.firefly/", mount.display())), "{}", ran.err);
        assert_eq!(ran.ok(), "set\nset\nold\n");
    }
    let print_commit = "ff run --snapshot printenv FIREFLY_GIT_COMMIT";
    assert_eq!(script(&cluster, &mount.join("a"), print_commit).ok(), format!("{}-dirty\n", commit.trim()));
    script(&cluster, &mount, "FIREFLY_GIT_COMMIT=parent ff run printenv FIREFLY_GIT_COMMIT")
        .fails(1, "code 1");
    script(&cluster, cluster.dir(), "git init -q d; chown nobody d; cd d; ff run --snapshot true")
        .fails(1, "ownership");

    // The site's default applies to repositories.
    cluster.configure_commands(|description| description.snapshot_code = true);
    let directory =
        |dir: &std::path::Path, options: &str| script(&cluster, dir, &format!("ff run {options} pwd")).ok();
    assert!(directory(&mount.join("a"), "").contains(".firefly/snapshots"));
    assert!(!directory(&mount.join("a"), "--no-snapshot").contains(".firefly/snapshots"));
    assert!(!directory(&local, "").contains(".firefly/snapshots"));
    let has_snapshot = |keys: &str, options: &str| {
        let text = format!(
            "printf 'command = [\"true\"]\n{keys}' > ../job.toml; ff job submit {options} -f ../job.toml"
        );
        status(&cluster, script(&cluster, &mount.join("a"), &text).ok().trim())["snapshot"].is_string()
    };
    assert!(has_snapshot("workdir = \".\"", "") && has_snapshot("snapshot = false", "--snapshot"));
    assert!(!has_snapshot("workdir = \".\"\nsnapshot = false", ""));

    // Once the job is forgotten, its code goes, and its results stay.
    let policy = "printf '\\n[scheduler.policy]\\nmax_finished_jobs = 1\\n' >> conf/scheduler.toml; ff job policy --reload";
    script(&cluster, cluster.local.state(), policy).ok();
    eventually("the code is removed", || {
        directory(&mount.join("a"), "");
        !first.join("run.sh").exists()
    });
    assert_eq!(script(&cluster, &first, "ls -A").ok(), "result\n");
    assert!(mount.join("a/data/set").exists());
}

/// Defines `venv DIR`, which creates an environment that has the pip and the setuptools of the project's own, and `uv`.
fn python_tools() -> Option<String> {
    let python = firefly_tests::python()?;
    Some(format!(
        "export PATH=$PATH:{0} UV_OFFLINE=1 UV_NO_CACHE=1 UV_PYTHON={0}/python PIP_NO_INDEX=1
         unset VIRTUAL_ENV PYTHONPATH
         venv() {{ {0}/python -m venv --without-pip $1; echo {0}/../lib/*/site-packages > $(echo $1/lib/*/site-packages)/z.pth; }}",
        python.parent()?.display()
    ))
}

#[test]
#[ignore = "slow"]
fn slow_uv_in_a_snapshot_leaves_the_original_environment_alone() {
    let Some(tools) = python_tools().filter(|_| is_supported()) else { return };
    let (cluster, mount) = mounted_cluster();
    let text = format!(
        "{tools}; uv init -q --package pkg; cd pkg; uv sync -q; unset UV_PYTHON
         echo 'print(\"old\")' > src/pkg/__init__.py; echo 'import pkg' > train.py
         state() {{ find . -type f ! -name '*.pyc' ! -name .lock | sort | xargs md5sum; }}; before=$(state)
         ff run --snapshot -- uv run train.py; [ \"$before\" = \"$(state)\" ] || echo changed
         job=$(ff job submit --hold --snapshot -- sh -ec 'uv sync -q; uv run train.py; .venv/bin/python train.py')
         echo 'print(\"newer\")' > src/pkg/__init__.py
         ff job resume $job >&2; ff job wait $job >&2; ff job logs $job; .venv/bin/python train.py"
    );
    assert_eq!(script(&cluster, &mount, &text).ok(), "old\nold\nold\nnewer\n");
    let sh = |text: &str| script(&cluster, &mount.join("pkg"), &format!("{tools}; {text}"));
    sh("uv venv -q ../other; mkdir -p .pixi/envs; echo .pixi >> .gitignore").ok();
    let other = format!("unset UV_PYTHON; . {}/other/bin/activate;", mount.display());
    for command in
        ["unset UV_PYTHON; uv pip install -qe .", &format!("{other} unset UV_PROJECT; uv sync --active")]
    {
        sh(&format!("ff run --snapshot -- sh -c '{command}'"))
            .fails(126, "cannot install the job's code snapshot");
    }
    let own = "[ ! -e .pixi/envs ]; uv venv -q own; uv pip install -qe . -p own; own/bin/python train.py";
    assert_eq!(
        sh(&format!(
            "ff run --snapshot -- sh -ec '{own}'; ! grep -rq snapshots --include=*.pth .venv ../other"
        ))
        .ok(),
        "newer\n"
    );
}

#[test]
#[ignore = "slow"]
fn slow_editable_installs_lead_to_the_snapshot_and_a_job_cannot_repoint_them() {
    let Some(tools) = python_tools().filter(|_| is_supported()) else { return };
    let (cluster, mount) = mounted_cluster();
    let (env, project) = (cluster.dir().join("env").display().to_string(), mount.join("project"));
    std::fs::create_dir(&project).unwrap();
    let sh = |text: &str| script(&cluster, &project, &format!("{tools}; {text}"));
    // setuptools installs a finder for this layout. Other build backends write a path, or a finder of their own.
    let setup = "from setuptools import setup; \
                 setup(name='p', packages=['pkg'], package_dir={'pkg': 'lib'}, py_modules=['single'])";
    let finder = format!(
        "import sys, importlib.util as u\nclass Finder:\n    def find_spec(self, name, *_):\n        \
         return u.spec_from_file_location(name, '{}/other/found.py') if name == 'found' else None\n\
         sys.meta_path.insert(0, Finder())",
        project.display()
    );
    let install = "python -m pip install -q --no-build-isolation --no-deps --use-pep517 -e .";
    let write = "write() { for file in lib/__init__ single src/listed other/found; do echo \"print('$1')\" > $file.py; done; }";
    sh(&format!(
        "{write}; mkdir lib src other run; write old; echo \"{setup}\" > setup.py; venv {env}; . {env}/bin/activate
         {install}; site=$(echo {env}/lib/*/site-packages); echo \"{finder}\" > $site/_other_editable.py
         printf '%s\\n' $PWD/src 'import _other_editable' > $site/other.pth
         echo 'import pkg, single, listed, found' > run/train.py
         for option in '' --no-probe; do
             ff job submit --hold --snapshot $option -- sh -c '. {env}/bin/activate; python run/train.py'
         done
         ff job submit --hold --snapshot -- sh -c 'ff job wait $(ff job submit -o $FIREFLY_SUBMIT_DIR/../nested python run/train.py)'
         ff job submit --hold --snapshot -- sh -ec 'python -I run/train.py; python -E run/train.py'
         write newer; rm single.py; for job in j1 j2 j3 j4; do ff job resume $job; done; ff job wait j1 j2 j3 j4"
    ))
    .ok();
    assert_eq!(sh("ff job logs j1; ff job logs j2; ff job logs j4; cat ../nested").ok(), "old\n".repeat(20));
    sh(&format!("touch single.py; . {env}/bin/activate; ff run --snapshot -- {install}"))
        .fails(1, "cannot install the job's code snapshot");
    assert_eq!(sh(&format!("{env}/bin/python run/train.py")).ok(), "newer\n".repeat(3));
    // An environment that the job has created is its own.
    let own =
        format!("declare -fx venv; ff run --snapshot -- bash -ec 'venv own; . own/bin/activate; {install}'");
    sh(&own).ok();
}

#[test]
fn a_restart_refuses_code_that_it_reaches_indirectly() {
    let cluster = Cluster::start();
    let project = "mkdir src old new; echo 'print(1)' | tee src/t.py > old/t.py; echo 'print(2)' > new/t.py
        echo 'print(3)' > src/unused.py; ln -s old current; echo 'a: 1' | tee old/c.yaml > c.yaml
        echo 'int main() {}' > m.c; cp ../static .";
    let build = "echo 'int main(int n, char **a) { return system(a[1]) != 0; }' | cc -include stdlib.h -static -xc - -o static";
    script(&cluster, cluster.dir(), build).ok();
    let (edit, unused, relink) = ("echo >> src/t.py", "echo >> src/unused.py", "ln -sfn new current");
    let copy = "d=$(mktemp -dp .); cp -r src $d; python3 -S $d/src/t.py";
    let archive = "d=$(mktemp -dp .); tar c src | tar xC $d; python3 -S $d/src/t.py";
    let import = "PYTHONPATH=src python3 -c \"import t\"";
    let own_link = "cat current/c.yaml; d=$(mktemp -dp .); echo $d > $d/c.yaml; ln -sfn $d current";
    // The program that starts the script, the script, the user's edit, and the file that the refusal names.
    let cases = [
        ("sh -c", copy, edit, Some("src/t.py")),
        ("sh -c", copy, unused, None),
        ("sh -c", archive, edit, Some("src/t.py")),
        ("sh -c", archive, unused, None),
        ("sh -c", "cc -fsyntax-only m.c", "echo >> m.c", Some("m.c")),
        ("sh -c", "python3 -S current/t.py", relink, Some("current")),
        ("sh -c", "(cd current; python3 -S t.py)", relink, Some("current")),
        ("sh -c", "python3 -S current/t.py", "ln -sfn old current", None),
        ("sh -c", import, "echo > t.py", Some("t.py")),
        ("sh -c", import, "echo > other.py", None),
        ("sh -c", own_link, unused, None),
        ("sh -c", "./static true c.yaml", "echo >> c.yaml", Some("c.yaml")),
        ("sh -c", "ls c.yaml src/*.py", "echo >> c.yaml; echo >> src/t.py", None),
        ("./static", "true", "cp static next; echo >> next; mv next static", Some("static")),
        ("./static", "true", unused, None),
    ];
    std::thread::scope(|scope| {
        for (number, (program, command, edit, changed)) in cases.into_iter().enumerate() {
            let cluster = &cluster;
            scope.spawn(move || {
                let name = format!("case{number}");
                let text = format!(
                    "mkdir {name}; cd {name}; {project}; sleep 0.1
                     ff job submit --name {name} --max-restarts 1 -- {program} '{command}
                         [ -e go ] || {{ touch started; until [ -e go ]; do sleep 0.05; done; exit 1; }}'
                     until [ -e started ]; do sleep 0.05; done; {edit}; sleep 0.1; touch go; {}",
                    wait_and_explain(&name)
                );
                let ran = script(cluster, cluster.dir(), &text);
                match changed {
                    Some(file) => ran.fails(126, &format!("{file} has changed since its first attempt")),
                    None => drop(ran.ok()),
                }
            });
        }
    });
}

#[test]
#[ignore = "slow"]
fn slow_a_restart_refuses_edited_code_until_the_job_is_requeued() {
    if !is_supported() {
        return;
    }
    let (cluster, mount) = mounted_cluster();
    // Each job's first attempt waits for an edit and fails. A later one prints its version.
    let project = "echo 'V = 1' > model.py; echo 'a: 1' > run.yaml; echo 'import model' > unused.py
        mkdir $PWD.lib; touch $PWD.lib/library.py; export PYTHONPATH=$PWD.lib
        echo '. ./vars' > task1.sh; mkdir last; touch last/c.yaml unused.yaml vars hydra.yaml log.yaml state.yaml moved.yaml; echo {} > ds_1.json
        echo 'n=1; bash task$n.sh || true; cat ds_$n.json run.yaml >&2
              cat state.yaml moved.yaml >&2; echo $FIREFLY_EPOCH > new; cp new state.yaml
              perl -e \"rename q(new), q(moved.yaml)\"
              cat last/c.yaml >&2; cp -r last next; rm -r last; mv next last; truncate -s +1 last/c.yaml
              cp unused.* last; python3 -Sc \"import shutil; shutil.copy(\\\"unused.yaml\\\", \\\"last\\\")\"' > inner.sh
        echo 'import model, sys; sys.path.append(\"cache\"); import generated; print(model.V)' > train.py
        echo 'import library, os; os.path.exists(\"go\") and __import__(\"late\"); open(\"late.py\", \"a\")' >> train.py
        echo 'open(\"hydra.yaml\"); print(open(\"log.yaml\").read(), file=open(\"log.yaml\", \"a\"))' >> train.py
        echo '[ -e cache ] || { mkdir cache; touch cache/generated.py; } ; python3 train.py; . ./inner.sh
              [ $FIREFLY_EPOCH != 1 ] || { touch started; until [ -e go ]; do sleep 0.05; done; exit 1; }' > run.sh";
    let cases = [
        ("unrelated", "", "echo >> unused.py; echo >> unused.yaml; ff run --snapshot true", None),
        ("module", "", "echo 'V = 22' > model.py", Some("model.py")),
        ("no_probe", "--no-probe", "echo 'V = 22' > model.py", Some("model.py")),
        ("main", "", "echo >> train.py", Some("train.py")),
        ("script", "", "cp run.sh new; echo >> new; touch -r run.sh new; mv new run.sh", Some("run.sh")),
        ("nested", "", "echo >> inner.sh", Some("inner.sh")),
        ("computed", "", "echo >> task1.sh", Some("task1.sh")),
        ("sourced", "", "echo >> vars", Some("vars")),
        ("opened", "", "echo >> hydra.yaml", Some("hydra.yaml")),
        ("outside", "", "echo >> ../outside.lib/library.py", Some("library.py")),
        ("json", "", "echo >> ds_1.json", Some("ds_1.json")),
        ("same", "", "chmod +x *; touch *.py *.sh *.yaml; cp model.py new; mv new model.py", None),
        ("settings", "", "echo 'a: 2' > run.yaml", Some("run.yaml")),
        ("allowed", "-e FIREFLY_ALLOW_CODE_CHANGES=1", "echo >> model.py; echo >> run.yaml", None),
    ];
    std::thread::scope(|scope| {
        for (name, options, edit, changed) in cases {
            let (cluster, mount) = (&cluster, &mount);
            scope.spawn(move || {
                let wait = wait_and_explain(name);
                // An edit before the first attempt mixes nothing.
                let text = format!(
                    "mkdir {name}; cd {name}; {project}
                     ff job submit --hold --name {name} --max-restarts 2 {options} -- sh -e run.sh --config=run.yaml
                     echo >> model.py; echo >> run.sh; sleep 0.1; ff job resume {name}
                     until [ -e started ]; do sleep 0.05; done; {edit}; touch go; {wait}"
                );
                let ran = script(cluster, mount, &text);
                match changed {
                    Some(file) => ran.fails(126, &format!("{file} has changed since its first attempt")),
                    None => drop(ran.ok()),
                }
            });
        }
    });
    let versions = "ff job requeue module >&2; ff job wait module >&2; ff job logs module | grep ^[0-9]";
    assert_eq!(script(&cluster, &mount, versions).ok(), "1\n22\n");
    // Each attempt gets a new copy of the probe, which lies below this working directory.
    let probe = "ff run -w / --max-restarts 1 sh -c 'python3 -c \"import importlib.util as u, sys
spec = u.spec_from_file_location(\\\"copy\\\", sys.modules[\\\"_firefly_code\\\"].__file__)
spec.loader.exec_module(u.module_from_spec(spec))\" && [ $FIREFLY_EPOCH = 2 ]'";
    script(&cluster, &mount, probe).ok();
}
