from django.db import migrations
from django.db.models import F, TextField, Value
from django.db.models.functions import Concat


def fill(apps, _editor):
    sku = Concat(Value("P"), F("id"), output_field=TextField())
    apps.get_model("ledger", "Product").objects.update(price=F("price") * 100, sku=sku)


class Migration(migrations.Migration):
    dependencies = [("ledger", "0002_add_sku")]
    operations = [migrations.RunPython(fill)]
