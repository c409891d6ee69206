"""What the chart renders and refuses. These tests need no cluster; `make check-chart` runs them."""

import json
import unittest

from harness import CHART, Failed, run

ON = {"enabled": True}


def render(name="demo", **values):
    return run("helm", "template", name, CHART, "--kube-version=1.34.0", "--values=-", stdin=json.dumps(values))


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


if __name__ == "__main__":
    unittest.main()
