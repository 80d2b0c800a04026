from django.db import migrations, models


class Migration(migrations.Migration):
    operations = [
        migrations.CreateModel(
            "Product", [("id", models.IntegerField(primary_key=True)), ("price", models.IntegerField())]
        )
    ]
