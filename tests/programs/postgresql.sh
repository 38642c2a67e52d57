# Starts Debian's own PostgreSQL cluster as Debian does.
#
# /etc is the machine's, so files in the data directory admit clients from the network. The job writes them: a directory that had other
# content than the target's before it became a volume would not replace the target's.
version=$(ls /etc/postgresql | sort -n | tail -n 1)
data=/var/lib/postgresql/$version/main
if [ ! -e "$data/hba.conf" ]; then
    printf 'local all all peer\nhost all all all trust\n' >"$data/hba.conf"
    printf "listen_addresses = '*'\nport = 5432\nhba_file = '$data/hba.conf'\n" >>"$data/postgresql.auto.conf"
fi
exec pg_ctlcluster "$version" main start
