# Prints one line for each job with processes or sockets on this machine. Jobs in a lab count only if they use the
# package's binary. With a command, only the jobs are printed for whose shim's directory in /proc it succeeds.
running_jobs() {
    for cmdline in $(grep -lsaxz shim /proc/[0-9]*/cmdline); do
        process=${cmdline%/cmdline}
        # migd shim --dir DIRECTORY
        directory=$(cat "$cmdline" 2>/dev/null | tr '\0' '\n' | sed -n '1{/^migd$/!q};4p')
        case $directory in
            /run/migd-*/jobs/*) case $(readlink "$process/exe") in /usr/bin/migd*) ;; *) continue ;; esac ;;
            */jobs/*) ;;
            *) continue ;;
        esac
        # Skip jobs in other PID namespaces, such as containers.
        [ "$(readlink "$process/ns/pid")" = "$(readlink /proc/self/ns/pid)" ] || continue
        "${1:-true}" "$process" || continue
        name=$(sed -n 's/^ *"name": "\(.*\)",$/\1/p' "$directory/job.json" 2>/dev/null | head -n 1)
        echo "  ${name:-unnamed} (PID ${process#/proc/}, $directory)"
    done
}
