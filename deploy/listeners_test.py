#!/usr/bin/env python3
"""Checks which clients can reach each optional listener, however it was switched on.

    listeners_test.py FOLDER     FOLDER as deploy/check renders it; HELM names the program
"""

import sys
import unittest
from pathlib import Path

import yaml
from strict_clusters import CLIENTS, Object, allows, of, parse, pod, render, selects

ENABLED = ("forwardAuth.enabled=true", "forwardAuth.trustedProxies={10.42.0.0/16}")


def container_ports(objects: list[Object]) -> dict[int, str]:
    [member] = of(objects, "Deployment")
    [container] = pod(member)["spec"]["containers"]
    return {port["containerPort"]: port["name"] for port in container["ports"]}


def is_open(objects: list[Object], number: int, peer: str = "") -> bool:
    [member] = of(objects, "Deployment")
    name = container_ports(objects).get(number, number)
    return allows(objects, member, "ingress", name, peer)


def services(objects: list[Object], number: int) -> dict[str, str]:
    """The type of each Service that leads from this port to the members' port of that number."""
    [member] = of(objects, "Deployment")
    return {
        service["metadata"]["name"]: service["spec"].get("type", "ClusterIP")
        for service in of(objects, "Service")
        if selects({"matchLabels": service["spec"]["selector"]}, member)
        for port in service["spec"]["ports"]
        if (port["port"], port["targetPort"]) == (number, container_ports(objects).get(number))}


def settings(objects: list[Object]) -> Object:
    [config] = [c for c in of(objects, "ConfigMap") if c["metadata"]["name"] == "gabion"]
    found: Object = yaml.safe_load(config["data"]["gabiond.yaml"])
    return found


class ForwardAuthValue(unittest.TestCase):
    def test_it_is_served_inside_the_cluster_only(self) -> None:
        objects = render(*ENABLED, "ports.forwardAuth=8099", "service.type=LoadBalancer",
                         "settings.forward_auth.reject_status=503")
        self.assertEqual(settings(objects)["forward_auth_bind"], "*:8099")
        self.assertEqual(settings(objects)["forward_auth"],
                         {"trusted_proxies": ["10.42.0.0/16"], "reject_status": 503})
        self.assertTrue(is_open(objects, 8099, CLIENTS))
        self.assertEqual(services(objects, 8099),
                         {"gabion-forward-auth": "ClusterIP", "gabion-members": "ClusterIP"})

    def test_only_listed_clients_reach_it(self) -> None:
        objects = render(*ENABLED)
        for port in (8081, 8082):
            self.assertTrue(is_open(objects, port, CLIENTS), port)
            self.assertFalse(is_open(objects, port), port)

    def test_the_longest_name_still_fits(self) -> None:
        objects = render(*ENABLED, f"fullnameOverride={'n' * 52}")
        [service] = of(objects, "Service", "forward-auth")
        self.assertLessEqual(len(service["metadata"]["name"]), 63)

    def test_the_values_of_an_earlier_release_still_render(self) -> None:
        old = ("forwardAuth=null", "ports.forwardAuth=null")
        self.assertEqual(set(container_ports(render(*old))), {8081, 9090, 7946})
        self.assertTrue(is_open(render(*ENABLED, old[1]), 8082, CLIENTS))


class OwnListeners(unittest.TestCase):
    def test_ports_in_settings_and_variables_are_open_to_listed_clients_only(self) -> None:
        for values in ("settings.forward_auth_bind=0.0.0.0:8099", "settings.json_bind=[::]:8099",
                       "settings.json_bind=*:8080,extraEnv[0].name=GABION_JSON_BIND,"
                       "extraEnv[0].value=*:8099"):
            objects = render(values, "service.type=LoadBalancer")
            self.assertEqual(services(objects, 8099), {"gabion-members": "ClusterIP"}, values)
            self.assertTrue(is_open(objects, 8099, CLIENTS), values)
            self.assertFalse(is_open(objects, 8099), values)

    def test_local_listeners_stay_closed(self) -> None:
        for bind in ("127.0.0.1:8099", "[::1]:8099", "unix:/run/gabion:8099"):
            objects = render(f"settings.forward_auth_bind={bind}")
            self.assertEqual(set(container_ports(objects)), {8081, 9090, 7946}, bind)
            self.assertFalse(is_open(objects, 8099, CLIENTS), bind)


class PlainManifests(unittest.TestCase):
    def test_the_grpc_port_is_open_to_the_namespace_and_closed_to_strangers(self) -> None:
        objects = parse(Path(sys.argv[1], "kustomize-base.yaml").read_text())
        [member] = of(objects, "Deployment")
        self.assertTrue(allows(objects, member, "ingress", "grpc", member))
        self.assertFalse(is_open(objects, 8081))

    def test_the_overlay_serves_forward_auth(self) -> None:
        objects = parse(Path(sys.argv[1], "kustomize-forward-auth.yaml").read_text())
        self.assertTrue(is_open(objects, 8082))
        self.assertEqual(services(objects, 8082), {"gabion-forward-auth": "ClusterIP"})


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1])
