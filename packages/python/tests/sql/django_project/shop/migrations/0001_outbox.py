import json
import subprocess

from django.db import migrations

PRINT = ["toa-outbox", "init", "--print", "--json", "--ordered", "outbox"]


class Migration(migrations.Migration):
    atomic = False
    operations = (migrations.RunSQL(json.loads(subprocess.check_output(PRINT))["statements"]),)
