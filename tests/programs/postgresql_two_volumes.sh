# Starts PostgreSQL with its data below /mnt and its WAL below /media, and creates the database if there is none.
bin=$(ls -d /usr/lib/postgresql/*/bin | sort -V | tail -n 1)
as_postgres='setpriv --reuid postgres --regid postgres --init-groups'
if [ ! -e /mnt/data ]; then
    install -d -o postgres -m 700 /mnt/data /media/wal
    $as_postgres "$bin/initdb" --auth trust --pgdata /mnt/data --waldir /media/wal
    echo 'host all all all trust' >>/mnt/data/pg_hba.conf
fi
# The PID in this file may belong to another process of the new run.
rm -f /mnt/data/postmaster.pid
exec $as_postgres "$bin/postgres" -D /mnt/data -h '*' -k '' -c max_wal_size=64MB -c min_wal_size=32MB
