"""The positions in which a credential is recognized. `{}` stands for the credential."""

from __future__ import annotations

from typing import Any

IN_TEXT = [
    "postgres://app:{}@db.example/shop",
    "redis://:{}@cache:6379/0",
    "mongodb+srv://ana%40corp:{}@a.example,b.example/db",
    "https://ana:{}@example.com:8443/a",
    "app:{}@tcp(db:3306)/shop",
    "jdbc:oracle:thin:scott/{}@db:1521:orcl",
    "jdbc:sqlserver://db;user=sa;password={};encrypt=true",
    "Server=db;User Id=sa;Pwd={};",
    "Driver=x;Pwd={{}};",
    "host=db user=app password={} dbname=shop",
    "cache:6379,password={},ssl=true",
    "Endpoint=sb://a.example/;SharedAccessKey={}",
    "https://example.com/a?x=1&access_token={}&y=2",
    "https://example.com/a?key={}",
    "https://example.com/a?X-Amz-Signature={}",
    "next=%2Fa%3Fpassword%3D{}%26b",
    "https://hooks.slack.com/services/T01/B02/{}",
    "Authorization: Bearer {}",
    "Proxy-Authorization: Basic {}",
    "authorization: {}",
    "curl -H 'Authorization: Token {}' https://example.com",
    'curl -H "X-Api-Key: {}" https://example.com',
    "curl -su ana:{} https://example.com",
    "curl https://example.com \\\n  --user 'ana:{}'",
    "It sent Bearer {} twice",
    "Cookie: theme=dark; sid={}; lang=en",
    "mysql -u root -p{} shop",
    "sshpass -p {} ssh -p 22 db",
    "docker login -u ana -p {} registry.example",
    "redis-cli -h db -a {} ping",
    "sqlcmd -U sa -P {}",
    "ldapsearch -w {} -b dc=a",
    "tool --password {} --force",
    "tool --db-password='{}'",
    "tool --token {}",
    "tool.exe /password:{}",
    "Connect -Password {}",
    "ConvertTo-SecureString '{}' -AsPlainText",
    "PGPASSWORD={} psql -h db.example.com",
    'export AWS_SECRET_ACCESS_KEY="{}"',
    "aws configure set aws_secret_access_key {}",
    "machine example.com login ana password {}",
    "//registry.example/:_authToken={}",
    "CREATE USER ana WITH PASSWORD '{}'",
    "CREATE USER ana IDENTIFIED BY '{}'",
    "db:\n  password: {}\n  port: 5432",
    "client_secret = '{}'",
    "connect(user='ana', passwd='{}')",
    "The log has password: {} in line 3",
    "Your OTP is: {}",
    "The secret key is '{}'.",
    "<Password>{}</Password>",
    '{"user": "ana", "apiKey": "{}"}',
    '["tool", "--password", "{}"]',
    '[{"name": "DB_PASSWORD", "value": "{}"}]',
]

IN_JSON: list[Any] = [
    {"password": "{}"},
    {"user": {"newPassword": "{}"}},
    {"Pass": "{}"},
    {"client-secret": "{}"},
    {"token": "{}"},
    {"api_keys": ["{}"]},
    {"secrets": {"DB": "{}"}},
    {"password": {"value": "{}"}},
    {"headers": {"Authorization": "Token {}"}},
    {"headers": {"Cookie": "theme=dark; sid={}"}},
    {"headers": [["X-Api-Key", "{}"]]},
    {"env": [{"name": "DB_PASSWORD", "value": "{}"}]},
    {"key": "a", "name": "password", "value": "{}"},
    {"argv": ["tool", "--password", "{}"]},
    {"argv": ["sudo", "mysql", "-u", "root", "-p{}"]},
    {"argv": ["curl", "-s", "-u", "ana:{}"]},
    {"postgres://app:{}@db/shop": "up"},
]


def filled(template: Any, credential: str) -> Any:
    """Return a text or a JSON value with a credential in place of `{}`."""
    if isinstance(template, list):
        return [filled(item, credential) for item in template]
    if isinstance(template, dict):
        return {filled(key, credential): filled(item, credential) for key, item in template.items()}
    return template.replace("{}", credential)
