"""What the chart renders and refuses. These tests need no cluster; `make check-chart` runs them."""

import base64
import json
import os
import re
import shutil
import tempfile
import unittest
from pathlib import Path

from harness import CHART, Failed, run

ON = {"enabled": True}
EVERYTHING = {"tls": ON, "pgbouncer": ON, "networkPolicy": ON, "podMonitor": ON, "apiServersRole": "role", "database": {"name": "app"}}
CLAIM = {"existingClaim": "backups"}
EVERYTHING["backup"] = CLAIM


def render(name="demo", chart=CHART, **values):
    return run("helm", "template", name, chart, "--kube-version=1.34.0", "--values=-", stdin=json.dumps(values))


def objects(text, kind=r"\w+"):
    return [document for document in text.split("\n---\n") if re.search(f"(?m)^kind: {kind}$", document)]


def pod_templates(text):
    return [document.partition("\n  template:\n")[2] for document in objects(text, "(StatefulSet|Deployment)")]


def policy(text):
    """The settings of the Job, without the prefix `quorate.backup_`. None removes a setting."""
    [job] = [job for job in objects(text, "Job") if "helm.sh/hook" not in job]
    assignments = [json.loads(argument).split("=", 2)[1:] for argument in re.findall('- ("--set=.*)', job)]
    return {key.removeprefix("quorate.backup_"): json.loads(value or "null") for key, value in assignments}


class Templates(unittest.TestCase):
    def test_mistakes_are_refused(self):
        for values, message in [
            ({"replica": 3}, "replica"),
            ({"tls": {"enable": True}}, "enable"),
            ({"tls": {"enabled": "false"}}, "boolean"),
            ({"tls": {"existingSecret": "own"}}, "without tls.enabled"),
            ({"store": "etcd"}, "configmaps"),
            ({"storage": {"size": "10GB"}}, "size"),
            ({"resources": {"limits": {"memroy": "1Gi"}}}, "memroy"),
            ({"networkPolicy": {"clients": [{"podSelector": {"matchLabel": {}}}]}}, "matchLabel"),
            ({"podLabels": {"role": "primary"}}, "role"),
            ({"postgresql": {"parameters": {"max_connections": 200}}}, "cluster-wide"),
            ({"pgbouncer": {"settings": {"pool_mode": "a\nb"}}}, "pool_mode"),
            ({"name": "a.b"}, "release name"),
            ({"fullnameOverride": "1a"}, "must start with a letter"),
            ({"nameOverride": "a" * 48}, "at most 52"),
            ({"affinity": {"nodeAfinity": {}}}, "nodeAfinity"),
            ({"sidecars": [{"name": "a"}]}, "image"),
            ({"database": {"owner": "app"}}, "without database.name"),
            ({"database": {"name": "a b"}}, "name"),
            ({"database": {"name": "template1"}}, "reserved"),
            ({"database": {"name": "app", "owner": "replicator"}}, "reserved"),
            ({"database": {"name": "app", "owner": "é" * 32}}, "63 bytes"),
            ({"database": {"name": "app", "existingSecret": "demo-database"}}, "another name"),
            ({"backup": CLAIM | {"s3": {"bucket": "b"}}}, "two repositories"),
            ({"backup": CLAIM | {"processes": 65}}, "processes"),
            ({"backup": CLAIM | {"options": {"repo1-retention-full-type": "count"}}}, "set backup.retentionDays"),
            ({"backup": CLAIM | {"options": {"repo1-retention-full": "2w"}}}, "not a number of days"),
            ({"backup": CLAIM, "extraEnv": [{"name": "PGBACKREST_REPO1_RETENTION_FULL_TYPE", "value": "count"}]}, "not by count"),
            ({"backup": CLAIM | {"options": {"repo1-s3-key-secret": "secret"}}}, "repo1-s3-key-secret"),
            ({"backup": {"s3": {"bucket": "s3://b"}}}, "bucket"),
            ({"recovery": {"cluster": "old"}}, "no repository"),
            ({"recovery": CLAIM | {"time": "2026-12-18 15:04:05"}}, "time"),
            ({"backup": CLAIM, "recovery": CLAIM}, "reuseRepository"),
            ({"backup": {"s3": {"bucket": "b", "path": "/a/"}}, "recovery": {"s3": {"bucket": "b", "path": "a"}}}, "reuseRepository"),
        ]:
            with self.subTest(values):
                self.assertRaisesRegex(Failed, f"(?s)Error: .*{message}", render, **values)

    def test_text_stays_text(self):
        text = render(
            "yes",
            existingSecret="123",
            storage={"className": "123"},
            priorityClassName="123",
            image={"pullSecrets": ["123"]},
            podLabels={"team": "123"},
            postgresql={"parameters": {"application_name": "123"}, "hba": ["host all all all reject # a: b"]},
            tls=ON | {"existingSecret": "123"},
            pgbouncer=ON | {"databases": {"123": ""}},
            networkPolicy=ON,
            podMonitor=ON,
        )
        self.assertNotRegex(text, r" (yes|123)[\n,}:]")
        self.assertIn("'host all all all reject # a: b'", text)
        self.assertNotIn("kind: Secret", text)

    def test_numbers_and_false_reach_the_configuration(self):
        text = render(
            config={"bootstrap": {"dcs": {"synchronous_mode": False}}},
            postgresql={"parameters": {"vacuum_freeze_min_age": 50000000}},
            pgbouncer=ON | {"settings": {"max_packet_size": 20000000, "log_connections": False}},
        )
        for line in ("synchronous_mode: false", "vacuum_freeze_min_age: 50000000", "max_packet_size = 20000000", "log_connections = 0"):
            self.assertIn(f" {line}\n", text)

    def test_a_policy_without_clients_admits_only_the_release(self):
        self.assertEqual(render(networkPolicy=ON | {"clients": []}).count("- ports:"), 1)

    def test_every_object_has_the_standard_labels(self):
        for document in objects(render(**EVERYTHING)):
            for label in ("app.kubernetes.io/name", "app.kubernetes.io/instance", "app.kubernetes.io/managed-by", "helm.sh/chart"):
                self.assertIn(f"\n    {label}: ", document)

    def test_pod_labels_override_the_standard_ones(self):
        [template] = pod_templates(render(podLabels={"app.kubernetes.io/name": "own"}))
        self.assertEqual(re.findall("app.kubernetes.io/name: (.*)", template), ["own"])

    def test_an_override_renames_every_object(self):
        for values, name in [({"nameOverride": "db"}, "shop-db"), ({"fullnameOverride": "db"}, "db"), ({"nameOverride": "sho"}, "shop")]:
            with self.subTest(values):
                text = render("shop", **EVERYTHING | values)
                self.assertEqual(set(re.findall(r'(?:cluster-name|scope): "?([\w-]+)', text)), {name})
                for document in objects(text):
                    self.assertRegex(document, f'\nmetadata:\n  name: "?(role"|(role-)?{name}\\b)')

    def test_the_longest_name_fits_the_job(self):
        [job] = objects(render(fullnameOverride="a" * 52, database={"name": "app"}), "Job")
        self.assertLessEqual(len(re.search(r"\n  name: (.*)", job)[1]), 63)

    def test_bootstrap_and_the_chart_version_replace_no_pod(self):
        values = EVERYTHING | {"postgresql": {"manageHba": False}}
        with tempfile.TemporaryDirectory() as directory:
            chart = shutil.copytree(CHART, Path(directory) / "quorate")
            (chart / "Chart.yaml").write_text(re.sub(r"(?m)^version: .*", "version: 9.0.0+1", (CHART / "Chart.yaml").read_text()))
            changed = render(chart=chart, bootstrap={"dcs": {"ttl": 40}}, config={"bootstrap": {"dcs": {"loop_wait": 5}}}, **values)
        self.assertEqual(pod_templates(changed), pod_templates(render(**values)))
        for line in ("ttl: 40", "loop_wait: 5", "failsafe_mode: true"):
            self.assertIn(f" {line}\n", changed)

    def test_values_of_the_first_chart_suffice(self):
        """`helm upgrade --reuse-values` hides the defaults of all later values, as null does."""
        later = [
            "nameOverride",
            "fullnameOverride",
            "enabled",
            "database",
            "backup",
            "recovery",
            "sidecars",
            "initContainers",
            "affinity",
            "topologySpreadConstraints",
        ]
        self.assertNotIn("kind: Job", render(**EVERYTHING | dict.fromkeys(later)))
        self.assertIn(
            "kind: Job",
            render(**dict.fromkeys(later) | {"database": dict.fromkeys(["owner", "existingSecret", "resources"]) | {"name": "app"}}),
        )

    def test_no_pod_of_a_recovery_can_run_initdb(self):
        for recovery in ({"existingClaim": "other"}, CLAIM | {"cluster": "old"}, CLAIM | {"reuseRepository": True}):
            text = render(backup=CLAIM, recovery=recovery | {"time": "2026-12-18 15:04:05+01"})
            self.assertNotRegex(text, "initdb|bootstrap:")
            self.assertIn("mountPath: /var/lib/pgbackrest/recovery, readOnly: true", text)

    def test_immutable_fields_keep_their_two_labels(self):
        text = render(**EVERYTHING)
        labels = '{application: quorate, cluster-name: "demo"}'
        [members], [poolers] = objects(text, "StatefulSet"), objects(text, "Deployment")
        self.assertIn(f"\n  selector:\n    matchLabels: {labels}\n", members)
        self.assertIn(f"\n        name: data\n        labels: {labels}\n", members)
        self.assertIn(f"\n  selector:\n    matchLabels: {labels.replace('quorate', 'quorate-pgbouncer')}\n", poolers)

    def test_scheduling_rules_add_to_the_charts(self):
        text = render(
            pgbouncer=ON,
            antiAffinity={"required": True},
            affinity={"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "rack"}]}},
            topologySpreadConstraints=[{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}],
        )
        for template, application in zip(pod_templates(text), ("quorate-pgbouncer", "quorate"), strict=True):
            self.assertEqual(re.findall(r"topologyKey: (.*)", template), ["rack", "kubernetes.io/hostname"])
            self.assertIn(f'"matchLabels":{{"application":"{application}","cluster-name":"demo"}}', template)

    def test_the_uri_escapes_the_owner(self):
        text = render(tls=ON, database={"name": "app", "owner": "a b+@:/", "existingSecret": "own"})
        uri = base64.b64decode(re.search(r' uri: "(.*)"', text)[1]).decode()
        self.assertEqual(uri, "postgresql://a%20b%2B%40%3A%2F@demo.default.svc:5432/app?connect_timeout=10&sslmode=require")

    def test_the_timeouts_of_libpq_follow_the_ttl(self):
        for ttl, idle, count, limit in [(30, 7, 8, 15000), (None, 7, 8, 15000), ("20", 5, 5, 10000), (600, 30, 30, 60000)]:
            text = render(pgbouncer=ON, database={"name": "app", "existingSecret": "own"}, bootstrap={"dcs": {"ttl": ttl}})
            uris = {key: base64.b64decode(value).decode() for key, value in re.findall(r' ([a-z-]*uri): "(.*)"', text)}
            timeouts = f"&keepalives_idle={idle}&keepalives_interval=1&keepalives_count={count}&tcp_user_timeout={limit}"
            self.assertEqual(uris["pgbouncer-uri"], "postgresql://app@demo-pgbouncer.default.svc:5432/app?connect_timeout=35")
            self.assertEqual(uris["libpq-uri"], uris["uri"] + timeouts)
            self.assertEqual(uris["pgbouncer-libpq-uri"], uris["pgbouncer-uri"] + timeouts)


class Backups(unittest.TestCase):
    def assert_lines(self, text, *lines):
        for line in lines:
            self.assertIn(f" {line}\n", text)

    def test_backups_need_no_default_values(self):
        later = ["schedule", "fullSchedule", "rehearsalSchedule", "retentionDays", "processes", "options"]
        text = render(backup=dict.fromkeys(later) | {"s3": {"bucket": "b", "path": None, "region": None}})
        self.assert_lines(text, "repository: s3://b", "region: us-east-1", "stanza: demo", "recreate: true")
        unset = dict.fromkeys(["full_schedule", "rehearsal_schedule", "processes"])
        self.assertEqual(policy(text), unset | {"schedule": "0 2 * * *", "retention_days": 7})

    def test_the_agent_gets_both_repositories(self):
        bucket = {"s3": {"bucket": "b", "path": "/a/b/", "region": "r", "endpoint": "127.0.0.1:9000"}}
        text = render(backup=bucket | {"options": {"repo1-bundle": "n"}}, recovery=CLAIM | {"cluster": "123", "timeline": 2})
        [template] = pod_templates(text)
        [setup] = [document for document in objects(text, "ConfigMap") if "name: demo-setup" in document]
        self.assert_lines(template, "repository: s3://b/a/b", "region: r", "endpoint: 127.0.0.1:9000", 'repo1-bundle: "n"')
        self.assert_lines(setup, "repository: /var/lib/pgbackrest/recovery/repository", 'stanza: "123"', "target_timeline: 2")
        self.assertIn('"backup_retention_days":7', setup)
        self.assertNotIn("reuse_repository", setup)
        self.assertNotRegex(template, "pgbackrest-.*sh|_command|recovery:")

        text = render(backup=CLAIM, recovery=CLAIM | {"reuseRepository": True})
        self.assert_lines(text, "repository: /var/lib/pgbackrest/backup/repository", "reuse_repository: true")

    def test_the_include_path_is_set_if_it_exists(self):
        line = "include_path: /etc/pgbackrest/conf.d"
        self.assertNotIn(line, render(backup=CLAIM))
        self.assertIn(line, render(backup=CLAIM | {"existingSecret": "keys"}))
        self.assertIn(line, render(backup=CLAIM, extraVolumeMounts=[{"name": "keys", "mountPath": "/etc/pgbackrest/conf.d/s3.conf"}]))

    def test_a_new_policy_replaces_no_pod(self):
        values = {"schedule": "", "fullSchedule": "* * * * SUN", "rehearsalSchedule": "0 4 1 * *", "retentionDays": 30, "processes": 8}
        text = render(backup=CLAIM | values)
        self.assertEqual(pod_templates(text), pod_templates(render(backup=CLAIM)))
        self.assertEqual(
            policy(text),
            {"schedule": None, "full_schedule": "* * * * SUN", "rehearsal_schedule": "0 4 1 * *", "retention_days": 30, "processes": 8},
        )
        self.assert_lines(text, "quorate: {backup_retention_days: 30}")

    def test_pgbackrests_retention_becomes_the_policy(self):
        text = render(backup=CLAIM | {"options": {"repo1-retention-full": "030", "repo1-retention-full-type": "time"}})
        self.assertEqual(policy(text)["retention_days"], 30)
        self.assertEqual(pod_templates(text), pod_templates(render(backup=CLAIM)))
        variable = {"name": "PGBACKREST_REPO1_RETENTION_FULL", "value": "60"}
        self.assertEqual(policy(render(backup=CLAIM, extraEnv=[variable]))["retention_days"], 60)
        self.assertEqual(policy(render(backup=CLAIM | {"retentionDays": 9999999}))["retention_days"], 36500)

    def test_a_hook_checks_the_schedules_that_are_set(self):
        text = render("a" * 52, backup=CLAIM | {"schedule": "", "fullSchedule": "-x 'y' *"})
        [hook] = [job for job in objects(text, "Job") if "helm.sh/hook: pre-install,pre-upgrade" in job]
        self.assertEqual(re.findall('- "(--schedule.*)"', hook), ["--schedule=backup.fullSchedule=-x 'y' *"])
        self.assertLessEqual(len(re.search(r"\n  name: (.*)", hook)[1]), 63)
        self.assertNotIn("helm.sh/hook", render())


class MemberStart(unittest.TestCase):
    BACKUP = "quorate:\n  backup:\n    stanza: demo\nscope: demo\n"

    def start(self, config, files, revision="echo 2", ordinal=0, **env):
        """Runs the script in a temporary root, and returns the priority and the files from the chart that the agent gets."""
        with tempfile.TemporaryDirectory() as directory:
            root = Path(directory)
            script = re.sub(r"(?<=[ =])/(etc/quorate|tmp|var/lib)/", f"{root}/", (CHART / "files/member-start.sh").read_text())
            contents = {name: f"file: {name}\n" for name in files} | {
                "member-start.sh": script,
                "quorate.yml": config,
                "quorate": f'#!/bin/sh\nif [ "$1" = pod-revision ]; then {revision}; else cat "$1"/*; fi',
            }
            for name, content in contents.items():
                (root / name).write_text(content)
            (root / "quorate").chmod(0o755)
            env |= {"PATH": f"{root}:{os.environ['PATH']}", "PATRONI_NAME": f"demo-{ordinal}", "POD_REVISION": "1"}
            output = run("sh", root / "member-start.sh", env=env)
            return int(re.search(r"failover_priority: (\d+)", output)[1]), re.findall("file: (.*)", output)

    def test_a_pod_starts_without_its_revision(self):
        self.assertEqual(self.start("", ["bootstrap.yml"], revision="exit 2", ordinal=1), (999, ["bootstrap.yml"]))

    def test_a_former_pod_starts_without_the_new_settings(self):
        self.assertEqual(self.start("scope: demo\n", ["bootstrap.yml", "retention.yml"]), (2000, ["bootstrap.yml"]))
        self.assertEqual(self.start("scope: demo\n", ["recovery.yml"]), (2000, []))

    def test_a_new_cluster_gets_the_retention(self):
        self.assertEqual(self.start(self.BACKUP, ["bootstrap.yml", "retention.yml"]), (2000, ["bootstrap.yml", "retention.yml"]))

    def test_only_the_first_pod_recovers(self):
        for ordinal, files in [(0, ["recovery.yml"]), (1, [])]:
            self.assertEqual(self.start(self.BACKUP, ["recovery.yml"], ordinal=ordinal, POD_HAS_RECOVERY_SOURCE="true")[1], files)


if __name__ == "__main__":
    unittest.main()
