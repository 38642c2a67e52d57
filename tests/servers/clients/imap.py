from imaplib import IMAP4

from . import TIMEOUT


def checked(response):
    assert response[0] == "OK", response
    return response[1]


class Client:
    def __init__(self, address):
        self.session = IMAP4(address, timeout=TIMEOUT)
        checked(self.session.login("client", "secret"))
        checked(self.session.select())

    def write(self, number):
        checked(self.session.append("INBOX", None, None, b"Subject: number\r\n\r\n%d\r\n" % number))

    def read(self):
        checked(self.session.noop())
        parts = checked(self.session.uid("FETCH", "1:*", "(BODY.PEEK[TEXT])"))
        return [int(part[1]) for part in parts if isinstance(part, tuple)]

    def close(self):
        self.session.logout()
