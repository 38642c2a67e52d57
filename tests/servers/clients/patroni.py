from . import postgresql

REPLICAS = 2


class Client(postgresql.Client):
    def read(self):
        self.cursor.execute("select count(*) from pg_stat_replication where state = 'streaming'")
        assert self.cursor.fetchone() == (REPLICAS,)
        return super().read()
