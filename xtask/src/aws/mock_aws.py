"""Runs moto at HOST:PORT, with what it lacks: failed launches, warm-ups, and an STS that checks web identities.

The checks follow AWS's documentation. They cannot show that AWS itself accepts the module's policies.
"""

import io
import json
import re
import sys
import time
import urllib.parse
from base64 import urlsafe_b64decode

import boto3
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from moto.server import DomainDispatcherApplication, create_backend_app
from werkzeug.serving import run_simple
from werkzeug.wrappers import Request, Response

ADDRESS = sys.argv[1]
MOTO = DomainDispatcherApplication(create_backend_app)
# Called directly, because the dispatcher gives unsigned requests for /.well-known/ to Cognito.
S3 = create_backend_app("s3")
IAM = boto3.client(
    "iam", "us-east-1", endpoint_url=f"http://{ADDRESS}", aws_access_key_id="testing", aws_secret_access_key="testing"
)

FAILED_LAUNCH = """<DescribeScalingActivitiesResponse><DescribeScalingActivitiesResult><Activities><member>
<ActivityId>1</ActivityId><StartTime>{now}</StartTime><Progress>100</Progress><StatusCode>Failed</StatusCode>
<StatusMessage>We currently do not have sufficient capacity in the Availability Zone you requested.</StatusMessage>
</member></Activities></DescribeScalingActivitiesResult></DescribeScalingActivitiesResponse>"""

ERROR = "<ErrorResponse><Error><Type>Sender</Type><Code>{}</Code><Message>{}</Message></Error></ErrorResponse>"

# By the name of the Auto Scaling group.
WARMUPS = {}


class Refused(Exception):
    """Has an error code of STS and a message."""


def application(environ, start_response):
    request = Request(environ)
    if request.mimetype != "application/x-www-form-urlencoded":
        return MOTO(environ, start_response)
    body = request.get_data()
    environ["wsgi.input"] = io.BytesIO(body)
    form = dict(urllib.parse.parse_qsl(body.decode(errors="replace")))
    if form.get("Action") == "DescribeScalingActivities":
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 1))
        return Response(FAILED_LAUNCH.format(now=now), mimetype="text/xml")(environ, start_response)
    if "DefaultInstanceWarmup" in form:
        WARMUPS[form["AutoScalingGroupName"]] = form["DefaultInstanceWarmup"]
    if form.get("Action") == "DescribeAutoScalingGroups":
        response = Response.from_app(MOTO, environ)
        text = response.get_data(as_text=True)
        for group, seconds in WARMUPS.items():
            name = f"<AutoScalingGroupName>{group}</AutoScalingGroupName>"
            text = text.replace(name, f"{name}<DefaultInstanceWarmup>{seconds}</DefaultInstanceWarmup>")
        response.set_data(text)
        return response(environ, start_response)
    if form.get("Action") == "AssumeRoleWithWebIdentity":
        try:
            check_trust(form["RoleArn"], *verify(form["WebIdentityToken"]))
        except Refused as refusal:
            return Response(ERROR.format(*refusal.args), 400, mimetype="text/xml")(environ, start_response)
    return MOTO(environ, start_response)


def verify(token):
    """Returns the ARN of the token's provider, and the token's claims."""
    signed, _, signature = token.strip().rpartition(".")
    header, claims = (json.loads(decode(part)) for part in signed.split("."))
    providers = [provider["Arn"] for provider in IAM.list_open_id_connect_providers()["OpenIDConnectProviderList"]]
    provider = next((arn for arn in providers if "https://" + arn.partition("/")[2] == claims.get("iss")), None)
    require(provider, "no provider for the issuer")
    audiences = IAM.get_open_id_connect_provider(OpenIDConnectProviderArn=provider)["ClientIDList"]
    require(claims.get("aud") in audiences, "incorrect token audience")
    require(claims.get("exp", 0) > time.time(), "the token has expired")

    discovery = fetch(claims["iss"] + "/.well-known/openid-configuration")
    require(discovery["issuer"] == claims["iss"], "the discovery document names another issuer")
    require(header["alg"] in discovery["id_token_signing_alg_values_supported"], "unsupported algorithm")
    key = next((key for key in fetch(discovery["jwks_uri"])["keys"] if key["kid"] == header["kid"]), None)
    require(key, "unknown key")
    numbers = rsa.RSAPublicNumbers(*(int.from_bytes(decode(key[field]), "big") for field in "en"))
    try:
        numbers.public_key().verify(decode(signature), signed.encode(), padding.PKCS1v15(), hashes.SHA256())
    except InvalidSignature:
        require(False, "invalid signature")
    return provider, claims


def fetch(url):
    """Reads a document from S3 without credentials."""
    require(re.match(r"https://[^./]+\.s3\.[^./]+\.amazonaws\.com/", url), f"{url} is not in S3")
    response = S3.test_client().get(url)
    require(response.status_code == 200, f"{url} returned {response.status_code}")
    require(response.is_json, f"{url} is not JSON")
    return response.json


def check_trust(role_arn, provider, claims):
    values = {f"{provider.partition('/')[2]}:{claim}": claims[claim] for claim in ("aud", "sub")}
    operators = {"StringEquals": str.__eq__, "StringLike": like, "StringNotLike": lambda *both: not like(*both)}
    role = IAM.get_role(RoleName=role_arn.rpartition("/")[2])["Role"]
    for statement in role["AssumeRolePolicyDocument"]["Statement"]:
        granted = (statement["Effect"], statement["Action"], statement["Principal"])
        conditions_hold = all(
            key in values and operators[operator](values[key], expected)
            for operator, condition in statement.get("Condition", {}).items()
            for key, expected in condition.items()
        )
        if granted == ("Allow", "sts:AssumeRoleWithWebIdentity", {"Federated": provider}) and conditions_hold:
            return
    raise Refused("AccessDenied", "Not authorized to perform sts:AssumeRoleWithWebIdentity")


def like(value, pattern):
    return re.fullmatch(re.escape(pattern).replace(r"\*", ".*").replace(r"\?", "."), value, re.DOTALL) is not None


def require(condition, message):
    if not condition:
        raise Refused("InvalidIdentityToken", message)


def decode(text):
    return urlsafe_b64decode(text + "==")


host, port = ADDRESS.split(":")
run_simple(host, int(port), application, threaded=True)
