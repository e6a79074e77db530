#!/usr/bin/env bash
# Django and other mail libraries: the server refuses some of the recipients, and the library reports success
#
# Seen with  Django 5.2.20, Flask-Mail 0.10.0, fastapi-mail 1.6.8, and aiosmtpd 1.4.6 as the server. Needs python3-venv and
#            curl.
# Expected   A message has 1200 recipients. If the mail server does not take all of them, sending fails.
# Seen       It fails only if the server takes none. Otherwise these libraries send the message to those that were taken, and
#            do not say who is missing. Django even returns 1, for one message that was sent.
# Matters    Postfix takes 1000 recipients of a message, if nobody has changed that. It answers "try again" for each of the
#            others. Nobody does, and 200 customers never get their mail. It is the same if one of two mailboxes is full.
# Do         Send a message of its own to each recipient. Then an error is reported. curl reports it in any case, as the last
#            line of this script shows.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
python3 -m venv python
python/bin/pip -q install --disable-pip-version-check django==5.2.20 flask-mail==0.10.0 fastapi-mail==1.6.8 aiosmtpd==1.4.6

# A mail server with the limit and the answer of Postfix. It writes down who sent a message, and how many get it.
cat > server.py << 'PYTHON'
import sys, threading
from aiosmtpd.controller import Controller

class Server:
    async def handle_RCPT(self, server, session, envelope, address, options):
        if len(envelope.rcpt_tos) == 1000:
            return "452 4.5.3 Error: too many recipients"
        envelope.rcpt_tos.append(address)
        return "250 2.1.5 Ok"

    async def handle_DATA(self, server, session, envelope):
        with open("received", "a") as received:
            print(envelope.mail_from.partition("@")[0], len(envelope.rcpt_tos), file=received)
        return "250 2.0.0 Ok"

Controller(Server(), hostname="127.0.0.1", port=int(sys.argv[1])).start()
print("ready", flush=True)
threading.Event().wait()
PYTHON
cat > send.py << 'PYTHON'
import asyncio, sys
import django, fastapi_mail, flask, flask_mail
from django.conf import settings
from django.core.mail import send_mail

port = int(sys.argv[1])
customers = [f"customer{number}@example.org" for number in range(1200)]

def with_django():
    settings.configure(EMAIL_HOST="127.0.0.1", EMAIL_PORT=port)
    django.setup()
    return send_mail("News", "Hello", "Django@example.org", customers)

def with_flask():
    app = flask.Flask("shop")
    app.config.update(MAIL_SERVER="127.0.0.1", MAIL_PORT=port)
    with app.app_context():
        return flask_mail.Mail(app).send(flask_mail.Message("News", customers, "Hello", sender="Flask-Mail@example.org"))

def with_fastapi():
    config = fastapi_mail.ConnectionConfig(
        MAIL_SERVER="127.0.0.1", MAIL_PORT=port, MAIL_FROM="fastapi-mail@example.org", MAIL_USERNAME="", MAIL_PASSWORD="",
        MAIL_STARTTLS=False, MAIL_SSL_TLS=False, USE_CREDENTIALS=False)
    return asyncio.run(fastapi_mail.FastMail(config).send_message(
        fastapi_mail.MessageSchema(subject="News", recipients=customers, body="Hello", subtype="plain")))

for send in with_django, with_flask, with_fastapi:
    print(f"{send.__name__}: returns {send()}")
PYTHON
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
python/bin/python server.py "$port" > server.log 2>&1 &
timeout 60 sh -c 'until grep -q ready server.log; do sleep 0.1; done'
timeout 120 python/bin/python send.py "$port"
sed 's/ / had 1200 recipients. The server took /' received

echo 'Hello' > message
# shellcheck disable=SC2046 # one option for each recipient
curl -sS "smtp://127.0.0.1:$port" --mail-from curl@example.org $(seq -f '--mail-rcpt customer%g@example.org' 1200) \
  -T message && code=0 || code=$?
echo "curl ends with code $code"
if [ "$(paste -s -d ' ' received)" != 'Django 1000 Flask-Mail 1000 fastapi-mail 1000' ] || [ "$code" = 0 ]; then
  echo "This is not what the top of the script says."; exit 1
fi
