from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("ledger", "0003_fill_sku")]
    operations = [migrations.AlterField("Product", "sku", models.TextField())]
