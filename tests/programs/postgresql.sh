# Starts Debian's own PostgreSQL cluster as Debian does.
#
# /etc belongs to the host, so the files that admit network clients are in the data directory. The job writes them itself: if the
# directory differed from the target's before it became a volume, it would not replace the target's.
version=$(ls /etc/postgresql | sort -n | tail -n 1)
data=/var/lib/postgresql/$version/main
if [ ! -e "$data/hba.conf" ]; then
    printf 'local all all peer\nhost all all all trust\n' >"$data/hba.conf"
    printf "listen_addresses = '*'\nport = 5432\nhba_file = '$data/hba.conf'\n" >>"$data/postgresql.auto.conf"
fi
exec pg_ctlcluster "$version" main start
