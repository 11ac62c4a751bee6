# Fails if uv would install the job's code snapshot into an environment that others use. preload.c runs this script
# with the arguments of each uv in such a job, before that uv starts. A dry run shows what it would install, and where.

# Under this name, uv is not checked again.
uv=/proc/$PPID/exe
command=
for word; do
    shift
    case $word in
        pip | sync | run | add | remove | tool | venv | python) command=${command:-$word} ;;
        --quiet | -q | -qq | --dry-run) continue ;;
        -q* | -[Un]q*) word=$(printf '%s\n' "$word" | sed -E 's/^(-[Un]?)q+/\1/') ;;
        --target | --target=* | --prefix | --prefix=*) [ "$command" != pip ] || exit 0 ;;
    esac
    set -- "$@" "$word"
done
case "$command: $* " in
    pip:*" install "* | pip:*" sync "* | sync:*) ;;
    *" --no-sync "* | *" --no-project "*) exit 0 ;;
    run:* | add:* | remove:*)
        [ -z "$UV_NO_SYNC" ] || exit 0
        case " $* " in
            *" --active "*) set -- sync --active ;;
            *) [ -n "$UV_PROJECT_ENVIRONMENT" ] && set -- sync || exit 0 ;;
        esac
        ;;
    *) exit 0 ;;
esac

# If the dry run fails, uv reports the same error itself.
plan=$(NO_COLOR=1 "$uv" "$@" --dry-run 2>&1 </dev/null) || exit 0
copy=${FIREFLY_CODE_COPY%%:*}
printf '%s\n' "$plan" | grep -q "^ *[+~] .*file://.*/${copy##*/}" || exit 0
environment=$(printf '%s\n' "$plan" | sed -n 's/.* environment at: //p' | head -n 1)
python=${environment:-.venv}/bin/python3
[ ! -x "$python" ] || exec "$python" -I "${0%/*}/_firefly_code.py"
